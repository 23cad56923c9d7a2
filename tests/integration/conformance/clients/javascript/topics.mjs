// node topics.mjs ENDPOINT STANDARD FIFO: calls each operation of SNS, with topics that are named like these queues.
import assert from "node:assert/strict";
import * as sns from "@aws-sdk/client-sns";
import * as sqs from "@aws-sdk/client-sqs";

const [endpoint, standard, fifo] = process.argv.slice(2);
const topics = new sns.SNSClient({ endpoint, region: "us-east-1" });
const queues = new sqs.SQS({ endpoint, region: "us-east-1" });
const operations = new Set();
const call = (name, parameters) => {
  operations.add(name);
  return topics.send(new sns[`${name}Command`](parameters));
};

async function subscribe(TopicArn, QueueName, Attributes) {
  const { QueueUrl } = await queues.getQueueUrl({ QueueName });
  const Endpoint = (await queues.getQueueAttributes({ QueueUrl, AttributeNames: ["QueueArn"] })).Attributes.QueueArn;
  const { SubscriptionArn } = await call("Subscribe", { TopicArn, Protocol: "sqs", Endpoint, Attributes });
  const receive = async () => {
    const { Messages } = await queues.receiveMessage({ QueueUrl, WaitTimeSeconds: 20, MessageAttributeNames: ["All"] });
    await queues.deleteMessage({ QueueUrl, ReceiptHandle: Messages[0].ReceiptHandle });
    return Messages[0];
  };
  return { SubscriptionArn, receive };
}

async function standardTopic() {
  const { TopicArn } = await call("CreateTopic", { Name: standard, Attributes: {}, Tags: [] });
  await call("SetTopicAttributes", { TopicArn, AttributeName: "DisplayName", AttributeValue: "é & <x>" });
  assert.equal((await call("GetTopicAttributes", { TopicArn })).Attributes.DisplayName, "é & <x>");
  assert.ok((await call("ListTopics", {})).Topics.length > 0);
  await call("TagResource", { ResourceArn: TopicArn, Tags: ["a", "b"].map((Key) => ({ Key, Value: "1" })) });
  await call("UntagResource", { ResourceArn: TopicArn, TagKeys: ["a"] });
  assert.deepEqual((await call("ListTagsForResource", { ResourceArn: TopicArn })).Tags, [{ Key: "b", Value: "1" }]);

  const { SubscriptionArn, receive } = await subscribe(TopicArn, standard, { FilterPolicy: '{"text":["é"]}' });
  const Message = 'é <x> & "quoted" \r\n\t 😀';
  const MessageAttributes = {
    bytes: { DataType: "Binary", BinaryValue: Uint8Array.from([0, 251, 255]) },
    text: { DataType: "String", StringValue: "é" },
  };
  await call("Publish", { TopicArn, Message: "filtered", MessageAttributes: {} });
  const { MessageId } = await call("Publish", { TopicArn, Message, Subject: "s", MessageAttributes });
  const envelope = JSON.parse((await receive()).Body);
  assert.deepEqual([envelope.MessageId, envelope.Message, envelope.Subject], [MessageId, Message, "s"]);

  const raw = { SubscriptionArn, AttributeName: "RawMessageDelivery", AttributeValue: "true" };
  await call("SetSubscriptionAttributes", raw);
  assert.equal((await call("GetSubscriptionAttributes", { SubscriptionArn })).Attributes.RawMessageDelivery, "true");
  await call("Publish", { TopicArn, Message, MessageAttributes });
  const copy = await receive();
  assert.equal(copy.Body, Message);
  assert.deepEqual([...copy.MessageAttributes.bytes.BinaryValue], [0, 251, 255]);

  assert.ok((await call("ListSubscriptions", {})).Subscriptions.length > 0);
  await call("Unsubscribe", { SubscriptionArn });
  assert.deepEqual((await call("ListSubscriptionsByTopic", { TopicArn })).Subscriptions, []);
  await assert.rejects(call("Publish", { TopicArn, Message: "" }), sns.InvalidParameterException);
  await call("DeleteTopic", { TopicArn });
  await assert.rejects(call("Publish", { TopicArn, Message }), sns.NotFoundException);
}

async function fifoTopic() {
  const Attributes = { FifoTopic: "true", ContentBasedDeduplication: "true" };
  const { TopicArn } = await call("CreateTopic", { Name: fifo, Attributes });
  const { receive } = await subscribe(TopicArn, fifo);
  const entries = ["a", "b"].map((Id) => ({ Id, Message: Id, MessageGroupId: "g" }));
  const { Successful, Failed } = await call("PublishBatch", { TopicArn, PublishBatchRequestEntries: entries });
  assert.deepEqual([Successful.length, Failed], [2, []]);
  for (const { Id, SequenceNumber } of Successful) {
    const envelope = JSON.parse((await receive()).Body);
    assert.deepEqual([envelope.Message, envelope.SequenceNumber], [Id, SequenceNumber]);
  }
}

await standardTopic();
await fifoTopic();
topics.destroy();
queues.destroy();
console.log(JSON.stringify({ operations: operations.size }));
