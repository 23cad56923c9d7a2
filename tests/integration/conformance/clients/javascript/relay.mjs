// Makes the calls that a test writes to its standard input, one JSON line each, with the AWS SDK for JavaScript.
import { createInterface } from "node:readline";
import * as sqs from "@aws-sdk/client-sqs";

const client = new sqs.SQSClient({ endpoint: process.argv[2], region: "us-east-1", maxAttempts: 1 });
for await (const line of createInterface({ input: process.stdin })) {
  const [operation, parameters] = JSON.parse(line);
  console.log(JSON.stringify(await client.send(new sqs[`${operation}Command`](parameters))));
}
client.destroy();
