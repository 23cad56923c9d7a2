# One machine in each of three regions, without load balancers. Clients fail over through `shadowq proxy`.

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

variable "instance_type" {
  description = "Of all three machines: x86 or arm64."
  type        = string
  default     = "t4g.medium"
}

variable "client_cidrs" {
  description = "CIDR blocks of your applications' VPCs."
  type        = list(string)
  default     = []
}

module "shadowq" {
  source    = "../.."
  providers = { aws.first = aws.first, aws.second = aws.second, aws.third = aws.third }

  package      = var.package
  client_cidrs = var.client_cidrs
  small        = { instance_type = var.instance_type }
  node_volume  = { size_gib = 40, iops = 3000, throughput_mib_s = 125 }
}

output "proxy_commands" {
  description = "Region -> what to run beside the clients that are nearest to it."
  value = {
    for region, nearest in module.shadowq.endpoints :
    region => "shadowq proxy --tls-ca ca.crt --endpoints ${join(",", distinct(concat([nearest], values(module.shadowq.endpoints))))}"
  }
}

output "ca_secret" {
  description = "Name of the secret with ca.crt."
  value       = module.shadowq.ca_secret
}

output "networks" {
  description = "Region -> its VPC, for modules/peering."
  value       = module.shadowq.networks
}

output "zone_id" {
  description = "The private DNS zone, to associate with your applications' VPCs."
  value       = module.shadowq.zone_id
}

output "access_key_secret" {
  description = "Name of the secret with the first access key."
  value       = module.shadowq.access_key_secret
}

output "backup_place" {
  description = "Where the backups go."
  value       = module.shadowq.backup_place
}

output "instance_ids" {
  description = "Region -> machine -> instance, for aws ssm start-session --target."
  value       = module.shadowq.instance_ids
}
