<?php
// async_aws.php ENDPOINT QUEUE_URL: the calls that test_resends.py expects, by AsyncAws over libcurl.
require 'AsyncAws/Sqs/autoload.php';

$sqs = new AsyncAws\Sqs\SqsClient(['endpoint' => $argv[1], 'accessKeyId' => 'test', 'accessKeySecret' => 'test']);
$queue = ['QueueUrl' => $argv[2]];
$sqs->getQueueAttributes($queue)->resolve();
echo $sqs->sendMessage($queue + ['MessageBody' => 'x'])->getMessageId();
$message = $sqs->receiveMessage($queue)->getMessages()[0];
echo ' ', $message->getMessageId();
foreach ([1, 600] as $seconds) {
    $change = ['ReceiptHandle' => $message->getReceiptHandle(), 'VisibilityTimeout' => $seconds];
    $sqs->changeMessageVisibility($queue + $change)->resolve();
}
