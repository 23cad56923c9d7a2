# The same in the examples small, three-regions and local, so one .tfvars file serves all.

variable "package" {
  description = "The URL of a release's wheel, which pip installs. It may end in #sha256=DIGEST."
  type        = string
}

variable "regions" {
  description = "The three regions. Do not change them after the first apply."
  type        = list(string)
  default     = ["us-east-1", "us-east-2", "us-west-2"]

  validation {
    condition     = length(var.regions) == 3 && length(distinct(var.regions)) == 3
    error_message = "regions: three different ones are needed. For another number see examples/existing-vpcs."
  }
}
