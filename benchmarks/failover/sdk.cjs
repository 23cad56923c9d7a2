// The AWS SDK for JavaScript with its default settings: node sdk.cjs ENDPOINT FILE QUEUE
// It works like boto3 in clients.py, and writes the lines of history.py.
const { randomUUID } = require("node:crypto");
const fs = require("node:fs");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { SQS } = require("@aws-sdk/client-sqs");

const PAUSE_MS = 20;
const [endpoint, file, queue] = process.argv.slice(2);
const sqs = new SQS({ endpoint, region: "us-east-1", credentials: { accessKeyId: "bench", secretAccessKey: "bench" } });
const QueueUrl = `${endpoint}/000000000000/${queue}`;

const now = () => Number(process.hrtime.bigint()) / 1e9;
const write = (...event) => fs.appendFileSync(file, `${JSON.stringify(event)}\n`);

async function call(kind, work) {
  const began = now();
  let error = "";
  const answer = await work().catch((failure) => void (error = String(failure)));
  write("call", kind, began, now(), error);
  return answer;
}

async function send() {
  const MessageBody = `${queue} ${randomUUID()}`;
  if (await call("send", () => sqs.sendMessage({ QueueUrl, MessageBody }))) write("sent", MessageBody, now());
}

async function take() {
  const messages = (await call("receive", () => sqs.receiveMessage({ QueueUrl, MaxNumberOfMessages: 10 })))?.Messages;
  if (!messages?.length) return;
  for (const { Body } of messages) write("received", Body, now());
  const Entries = messages.map(({ ReceiptHandle }, index) => ({ Id: String(index), ReceiptHandle }));
  await call("delete", async () => {
    const { Failed } = await sqs.deleteMessageBatch({ QueueUrl, Entries });
    if (Failed?.length) throw new Error(JSON.stringify(Failed));
  });
}

async function repeat(work) {
  while (!fs.existsSync(path.join(path.dirname(file), "stop"))) await work().then(() => sleep(PAUSE_MS));
}

Promise.all([repeat(send), repeat(take)]).then(async () => {
  write("done");
  for (;;) await take().then(() => sleep(PAUSE_MS));
});
