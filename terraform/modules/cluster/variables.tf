variable "name" {
  description = "Name of the cluster. Resources, secrets and the private DNS zone NAME.internal are named after it."
  type        = string
  default     = "shadowq"

  validation {
    condition     = can(regex("^[a-z](-?[a-z0-9])*$", var.name)) && length(var.name) <= 17
    error_message = "name: up to 17 lowercase letters, digits and single hyphens are allowed. With the region, it is the name of a load balancer."
  }
}

variable "regions" {
  description = "All AWS regions of the cluster. The first one holds the originals of the secrets."
  type        = list(string)
}

variable "etcd_regions" {
  description = "Regions with an etcd member: three or five. They cannot change later. Default: the first three."
  type        = list(string)
  default     = null

  validation {
    condition     = var.etcd_regions == null ? true : contains([1, 3, 5], length(var.etcd_regions))
    error_message = "etcd_regions: etcd needs 3 or 5 regions (1 only to try it out)."
  }
}

variable "vpc_ids" {
  description = "The VPC of each region. They must reach each other: see modules/peering."
  type        = map(string)
}

variable "kms_key_arns" {
  description = "The KMS key of each region: output kms_key_arn of modules/region."
  type        = map(string)
}

variable "package" {
  description = "The URL of a release's wheel, which pip installs. It may end in #sha256=DIGEST."
  type        = string

  validation {
    condition     = can(regex("^(shadowq==[0-9][^'* ]*|[^' ]+\\.whl([?#][^' ]*)?)$", var.package))
    error_message = "package: give the URL of a release's wheel. ShadowQ is not on PyPI, so a name could install somebody else's code."
  }

  validation {
    condition     = !can(regex("shadowq-0\\.[0-5]\\.[^/]*\\.whl", var.package))
    error_message = "package: these modules need release 0.6 or newer. For an older one, use the modules of that release."
  }
}

variable "etcd_version" {
  description = "etcd version, downloaded from GitHub."
  type        = string
  default     = "3.5.21"
}

variable "small" {
  description = "Whether the regions have the input small."
  type        = bool
  default     = false
}

variable "public_url" {
  description = "Base of all queue URLs. Default: the request's Host header."
  type        = string
  default     = ""
}

variable "decline" {
  description = "The protections that you do without: link-tls, endpoint-tls, public-endpoint-tls, encryption-at-rest, backups."
  type        = set(string)
  default     = []

  validation {
    condition     = length(setsubtract(var.decline, ["link-tls", "endpoint-tls", "public-endpoint-tls", "encryption-at-rest", "backups"])) == 0
    error_message = "decline: link-tls, endpoint-tls, public-endpoint-tls, encryption-at-rest and backups are allowed."
  }
}

variable "link_tls_mode" {
  description = "To turn TLS between managers and nodes on in a running cluster, run `upgrade` with allow, then prefer, then require."
  type        = string
  default     = "require"

  validation {
    condition     = contains(["allow", "prefer", "require"], var.link_tls_mode)
    error_message = "link_tls_mode: allow, prefer and require are allowed. To do without TLS, add link-tls to decline."
  }
}

variable "backup_alarm_hours" {
  description = "The managers report a last good backup that is older, to `shadowq doctor` and Prometheus."
  type        = number
  default     = 2
}

variable "secret_recovery_days" {
  description = "Recovery window of deleted secrets, in days: 7 to 30, or 0 to delete them at once."
  type        = number
  default     = 7
}

check "package" {
  assert {
    condition     = !startswith(var.package, "shadowq==")
    error_message = "package: ShadowQ is not on PyPI. Unless pip uses only an index of yours, this name could run somebody else's code as root. Give the URL of a wheel."
  }
}
