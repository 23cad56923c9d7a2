// client ENDPOINT QUEUE_URL: the calls that test_resends.py expects, by the AWS SDK for C++.
#include <aws/core/Aws.h>
#include <aws/sqs/SQSClient.h>
#include <aws/sqs/model/ChangeMessageVisibilityRequest.h>
#include <aws/sqs/model/GetQueueAttributesRequest.h>
#include <aws/sqs/model/ReceiveMessageRequest.h>
#include <aws/sqs/model/SendMessageRequest.h>

#include <iostream>
#include <stdexcept>

using namespace Aws::SQS::Model;

template <typename Outcome>
auto must(const Outcome& outcome) {
    if (!outcome.IsSuccess()) throw std::runtime_error(outcome.GetError().GetMessage().c_str());
    return outcome.GetResult();
}

void call(const char* endpoint, const char* url) {
    Aws::Client::ClientConfiguration config;
    config.endpointOverride = endpoint;
    config.requestTimeoutMs = 60000;
    Aws::SQS::SQSClient sqs(config);
    must(sqs.GetQueueAttributes(GetQueueAttributesRequest().WithQueueUrl(url)));
    std::cout << must(sqs.SendMessage(SendMessageRequest().WithQueueUrl(url).WithMessageBody("x"))).GetMessageId();
    auto message = must(sqs.ReceiveMessage(ReceiveMessageRequest().WithQueueUrl(url))).GetMessages().at(0);
    std::cout << " " << message.GetMessageId();
    for (int seconds : {1, 600}) {
        auto change = ChangeMessageVisibilityRequest().WithQueueUrl(url).WithReceiptHandle(message.GetReceiptHandle());
        must(sqs.ChangeMessageVisibility(change.WithVisibilityTimeout(seconds)));
    }
}

int main(int, char** arguments) {
    Aws::SDKOptions options;
    Aws::InitAPI(options);
    call(arguments[1], arguments[2]);
    Aws::ShutdownAPI(options);
}
