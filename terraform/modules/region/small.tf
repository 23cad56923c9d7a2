# With `small`, a region is one machine of the kind "host", which clients reach without a load balancer.

locals {
  is_small     = var.small != null
  hosts        = { for region in var.cluster.regions : region => "host.${region}.${var.cluster.domain}" }
  is_arm       = contains(flatten(data.aws_ec2_instance_type.host[*].supported_architectures), "arm64")
  architecture = local.is_arm ? { image = "arm64", etcd = "arm64" } : { image = "x86_64", etcd = "amd64" }

  not_for_small = [
    for name, is_set in {
      aurora           = var.aurora != null
      bridge           = var.bridge != null
      certificate_arns = var.certificate_arn != null
      console          = var.console != null
      decline          = length(setsubtract(var.cluster.decline, ["backups"])) > 0
      endpoint         = var.endpoint != null
      extras           = length(var.extras) > 0
      grpc             = var.grpc
      internal         = !var.internal
      link_tls_mode    = contains(["allow", "prefer"], var.cluster.link_tls)
      roles            = var.roles != null
    } : name if is_set
  ]
}

# Its condition may not depend on the cluster: see refusals.tf.
data "aws_ec2_instance_type" "host" {
  count         = local.is_small ? 1 : 0
  instance_type = var.small.instance_type

  lifecycle {
    postcondition {
      condition     = self.memory_size >= 2048 && self.hypervisor != "xen"
      error_message = "instance_type: ${self.instance_type} does not fit. Choose a Nitro type with 2 GiB or more, such as t4g.medium or t3.medium."
    }
  }
}
