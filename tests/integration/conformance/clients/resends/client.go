// client ENDPOINT QUEUE_URL: the calls that test_resends.py expects, by the AWS SDK for Go v2.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
)

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func main() {
	ctx, url := context.Background(), &os.Args[2]
	client := sqs.New(sqs.Options{Region: "us-east-1", EndpointResolver: sqs.EndpointResolverFromURL(os.Args[1]), Credentials: aws.AnonymousCredentials{}})
	must(client.GetQueueAttributes(ctx, &sqs.GetQueueAttributesInput{QueueUrl: url}))
	sent := must(client.SendMessage(ctx, &sqs.SendMessageInput{QueueUrl: url, MessageBody: aws.String("x")}))
	message := must(client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: url})).Messages[0]
	fmt.Println(*sent.MessageId, *message.MessageId)
	for _, seconds := range []int32{1, 600} {
		change := sqs.ChangeMessageVisibilityInput{QueueUrl: url, ReceiptHandle: message.ReceiptHandle, VisibilityTimeout: seconds}
		must(client.ChangeMessageVisibility(ctx, &change))
	}
}
