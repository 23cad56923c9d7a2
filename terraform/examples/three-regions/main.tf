# A cluster over three regions, in new VPCs.

terraform {
  required_version = ">= 1.5"
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "~> 5.100"
    }
  }
}

provider "aws" {
  alias  = "first"
  region = var.regions[0]
}

provider "aws" {
  alias  = "second"
  region = var.regions[1]
}

provider "aws" {
  alias  = "third"
  region = var.regions[2]
}

module "shadowq" {
  source    = "../.."
  providers = { aws.first = aws.first, aws.second = aws.second, aws.third = aws.third }
  package   = var.package
}

output "endpoints" {
  description = "Region -> endpoint_url for SQS clients."
  value       = module.shadowq.endpoints
}

output "access_key_secret" {
  description = "Name of the secret with the first access key."
  value       = module.shadowq.access_key_secret
}

output "instance_ids" {
  description = "Region -> machine -> instance, for aws ssm start-session --target."
  value       = module.shadowq.instance_ids
}
