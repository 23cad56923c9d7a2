apiVersion: v2
name: shadowq
description: One region of ShadowQ, an Amazon SQS endpoint for queues that outlive a region
type: application
version: 0.7.0-dev.0
kubeVersion: ">=1.29.0-0"
keywords: [sqs, queue, multi-region]
