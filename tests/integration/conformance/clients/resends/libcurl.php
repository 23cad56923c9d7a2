<?php
// libcurl.php ENDPOINT QUEUE_URL: the calls that test_resends.py expects, with the headers of the AWS SDK for PHP.
// Debian lacks that SDK. This has its transport, libcurl, which resends by itself when a kept-alive connection dies.
$curl = curl_init($argv[1]);
$call = function (string $action, array $request = []) use ($curl, $argv): ?array {
    $id = bin2hex(random_bytes(16));
    foreach ([0, 1] as $retries) {
        curl_setopt_array($curl, [
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_FAILONERROR => true,
            CURLOPT_POSTFIELDS => json_encode(['QueueUrl' => $argv[2]] + $request),
            CURLOPT_HTTPHEADER => [
                'Content-Type: application/x-amz-json-1.0',
                "X-Amz-Target: AmazonSQS.$action",
                "aws-sdk-invocation-id: $id",
                "aws-sdk-retry: $retries/0",
            ],
        ]);
        if (($answer = curl_exec($curl)) !== false) {
            return json_decode($answer, true);
        }
    }
    throw new RuntimeException(curl_error($curl));
};

$call('GetQueueAttributes');
echo $call('SendMessage', ['MessageBody' => 'x'])['MessageId'];
$message = $call('ReceiveMessage')['Messages'][0];
echo ' ', $message['MessageId'];
foreach ([1, 600] as $seconds) {
    $call('ChangeMessageVisibility', ['ReceiptHandle' => $message['ReceiptHandle'], 'VisibilityTimeout' => $seconds]);
}
