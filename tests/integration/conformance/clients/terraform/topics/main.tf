# Topics with tags, policies and subscriptions; see ../../test_terraform.py

terraform {
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 5.0"
    }
  }
}

variable "endpoint" {
  type = string
}

variable "queue" {
  type        = string
  description = "Name of a queue that is there. The topics are named after it"
}

variable "filtered" {
  type = bool
}

provider "aws" {
  region                      = "us-east-1"
  access_key                  = "conformance"
  secret_key                  = "conformance"
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_requesting_account_id  = true

  endpoints {
    sns = var.endpoint
    sqs = var.endpoint
  }
}

data "aws_sqs_queue" "orders" {
  name = var.queue
}

resource "aws_sns_topic" "orders" {
  name                             = var.queue
  display_name                     = "Orders"
  kms_master_key_id                = "alias/aws/sns"
  signature_version                = 2
  tracing_config                   = "PassThrough"
  sqs_success_feedback_sample_rate = 10
  delivery_policy                  = jsonencode({ http = { disableSubscriptionOverrides = false } })
  tags                             = var.filtered ? { team = "a", stage = "b" } : { team = "c" }
}

resource "aws_sns_topic_policy" "orders" {
  arn = aws_sns_topic.orders.arn

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = { AWS = "arn:aws:iam::111122223333:root" }
      Action    = "sns:Publish"
      Resource  = aws_sns_topic.orders.arn
    }]
  })
}

resource "aws_sns_topic" "ordered" {
  name                        = "${var.queue}.fifo"
  fifo_topic                  = true
  fifo_throughput_scope       = "MessageGroup"
  content_based_deduplication = true
}

resource "aws_sns_topic_subscription" "orders" {
  topic_arn            = aws_sns_topic.orders.arn
  protocol             = "sqs"
  endpoint             = data.aws_sqs_queue.orders.arn
  raw_message_delivery = true
  filter_policy        = var.filtered ? jsonencode({ order = { kind = ["large"] } }) : null
  filter_policy_scope  = var.filtered ? "MessageBody" : null
}

resource "aws_sqs_queue_policy" "orders" {
  queue_url = data.aws_sqs_queue.orders.url

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Principal = { Service = "sns.amazonaws.com" }
      Action    = "sqs:SendMessage"
      Resource  = data.aws_sqs_queue.orders.arn
      Condition = { ArnEquals = { "aws:SourceArn" = aws_sns_topic.orders.arn } }
    }]
  })
}

output "topic" {
  value = aws_sns_topic.orders.arn
}
