variable "name" {
  description = "Full DNS name of the machine, in the private zone."
  type        = string
}

variable "zone_id" {
  description = "The private DNS zone."
  type        = string
}

variable "image_id" {
  description = "AMI of Amazon Linux 2023."
  type        = string
}

variable "instance_type" {
  description = "Instance type."
  type        = string
}

variable "subnet_id" {
  description = "The subnet, which also decides the volume's zone."
  type        = string
}

variable "security_group_ids" {
  description = "Security groups."
  type        = list(string)
}

variable "instance_profile" {
  description = "Name of the instance profile."
  type        = string
}

variable "settings" {
  description = "Variables for the boot scripts."
  type        = map(string)
}

variable "scripts" {
  description = "Scripts to run at first boot, in order."
  type        = list(string)
}

variable "volume" {
  description = "The data volume; null for none."
  type        = object({ size_gib = number, iops = number, throughput_mib_s = number })
  default     = null
}

variable "kms_key_arn" {
  description = "KMS key that encrypts the disks."
  type        = string
}

variable "alarm_actions" {
  description = "Alarm actions, such as the ARN of an SNS topic."
  type        = list(string)
  default     = []
}
