// node retries.mjs ENDPOINT QUEUE_URL: sends three messages and receives them, with the SDK's default retries.
import * as sqs from "@aws-sdk/client-sqs";

const [endpoint, QueueUrl] = process.argv.slice(2);
const client = new sqs.SQSClient({ endpoint, region: "us-east-1", useQueueUrlAsEndpoint: false });
const Entries = ["a", "b"].map((Id) => ({ Id, MessageBody: "x" }));
const answers = [
  await client.send(new sqs.SendMessageCommand({ QueueUrl, MessageBody: "x" })),
  await client.send(new sqs.SendMessageBatchCommand({ QueueUrl, Entries })),
  await client.send(new sqs.ReceiveMessageCommand({ QueueUrl, MaxNumberOfMessages: 10, AttributeNames: ["All"] })),
];
console.log(JSON.stringify(answers));
client.destroy();
