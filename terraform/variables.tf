variable "name" {
  description = "Name of the cluster. Resources, secrets and the private DNS zone NAME.internal are named after it."
  type        = string
  default     = "shadowq"
}

variable "package" {
  description = "The URL of a release's wheel, which pip installs. It may end in #sha256=DIGEST."
  type        = string
}

variable "etcd_version" {
  description = "etcd version, downloaded from GitHub."
  type        = string
  default     = "3.5.21"
}

variable "cidrs" {
  description = "A /16 CIDR block for each region's VPC."
  type        = list(string)
  default     = ["10.71.0.0/16", "10.72.0.0/16", "10.73.0.0/16"]

  validation {
    condition     = length(distinct(var.cidrs)) >= 3 && alltrue([for n in range(3) : can(cidrnetmask(var.cidrs[n])) && can(regex("/(1[6-9]|20)$", var.cidrs[n]))])
    error_message = "cidrs: give three different IPv4 blocks of /16 to /20. AWS allows no larger VPC, and no smaller subnets."
  }
}

variable "client_cidrs" {
  description = "CIDR blocks from which SQS clients may connect, besides the three VPCs."
  type        = list(string)
  default     = []
}

variable "internal" {
  description = "Whether the endpoints have private addresses only."
  type        = bool
  default     = true
}

variable "endpoint" {
  description = "One DNS name for the endpoints of all regions, and its Route 53 zone. It needs certificate_arns."
  type        = object({ name = string, zone_id = string })
  default     = null
}

variable "certificate_arns" {
  description = "ACM certificates for HTTPS, in the order of the providers. Each is for NAME and *.NAME of the endpoint. Plain HTTP on port 9324 needs endpoint-tls in decline."
  type        = list(string)
  default     = []
}

variable "small" {
  description = "One machine per region and no load balancer, in place of managers, nodes and instance_types. It cannot be turned on or off later."
  type        = object({ instance_type = optional(string, "t4g.medium") })
  default     = null
}

variable "managers" {
  description = "Managers in each region. They serve the SQS clients."
  type        = number
  default     = 2
}

variable "nodes" {
  description = "Nodes in each region. They store the messages."
  type        = number
  default     = 1
}

variable "instance_types" {
  description = "Instance types of managers, nodes and etcd members. Running instances keep theirs until they are replaced."
  type        = object({ manager = optional(string, "c7i.large"), node = optional(string, "m7i.large"), etcd = optional(string, "t3.small") })
  default     = {}
}

variable "node_volume" {
  description = "Data volume of each node. Every acknowledged message waits for its disk. With Aurora, the smallest one is enough."
  type        = object({ size_gib = optional(number, 100), iops = optional(number, 6000), throughput_mib_s = optional(number, 250) })
  default     = {}
}

variable "aurora" {
  description = "Each node keeps its messages in an Aurora PostgreSQL cluster; {} for the defaults. With in_use = false, `upgrade` moves them back to the volumes."
  type = object({
    engine_version      = optional(string, "16.8")
    instance_class      = optional(string, "db.r6g.large")
    instances           = optional(number, 2)
    deletion_protection = optional(bool, true)
    in_use              = optional(bool, true)
  })
  default = null
}

variable "extras" {
  description = "pip extras to install on managers: drill, forecast, kafka, s3. With forecast, they use the learned forecast."
  type        = set(string)
  default     = []
}

variable "roles" {
  description = "Contents of a roles file (JSON), for OIDC clients without static keys: docs/roles.md. It contains no secrets."
  type        = string
  default     = null
}

variable "grpc" {
  description = "Whether the endpoint serves gRPC for workers, on port 9724."
  type        = bool
  default     = false
}

variable "console" {
  description = "The console on port 9924 of the endpoint, for browsers in these networks. It needs endpoint."
  type        = object({ cidrs = list(string) })
  default     = null
}

variable "bridge" {
  description = "Routes from and to Amazon SQS: a queue here -> URLs of queues there. kms_key_arns: your own keys that encrypt those."
  type = object({
    from_sqs     = optional(map(list(string)), {})
    to_sqs       = optional(map(list(string)), {})
    kms_key_arns = optional(list(string), [])
  })
  default = null
}

variable "backups" {
  description = "Scheduled backups of the whole cluster. Without bucket or key_secret_arn, Terraform makes it. The schedule is systemd's OnCalendar. place_region: that of your bucket, or any; see docs/backup.md."
  type = object({
    bucket         = optional(string)
    key_secret_arn = optional(string)
    place_region   = optional(string)
    schedule       = optional(string, "*:0/15")
    keep_last      = optional(number, 96)
    keep_daily     = optional(number, 14)
    alarm_hours    = optional(number, 2)
  })
  default = null
}

variable "decline" {
  description = "The protections that you do without: link-tls, endpoint-tls, public-endpoint-tls, encryption-at-rest, backups."
  type        = set(string)
  default     = []
}

variable "link_tls_mode" {
  description = "To turn TLS between managers and nodes on in a running cluster, run `upgrade` with allow, then prefer, then require."
  type        = string
  default     = "require"
}

variable "snapshots_kept" {
  description = "How many daily snapshots of each data volume to keep; 0 for none."
  type        = number
  default     = 7
}

variable "alarm_actions" {
  description = "For each region, in the order of the providers, its alarm actions, such as the ARN of an SNS topic."
  type        = list(list(string))
  default     = []
}

variable "secret_recovery_days" {
  description = "Recovery window of deleted secrets, in days: 7 to 30, or 0 to delete them at once."
  type        = number
  default     = 7
}
