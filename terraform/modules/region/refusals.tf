# Plans that would take messages from a running cluster fail, and say the way out.
# Data volumes and their key also have prevent_destroy, which holds whatever the reason for a deletion is.

module "fixed" {
  source = "../fixed"
  settings = {
    region     = { value = local.region, instead = "Add the other region, and evacuate this one." }
    vpc_id     = { value = var.vpc_id, instead = "For other networks, make a second cluster, and move the clients there." }
    subnet_ids = { value = join(", ", var.subnet_ids), instead = "A data volume cannot follow its machine into another zone." }
  }
}

data "aws_instances" "running_nodes" {
  instance_tags        = { Name = "node-*.${local.region}.${var.cluster.domain}" }
  instance_state_names = ["pending", "running"]
}

data "aws_instances" "nodes_on_aurora" {
  instance_tags        = { Name = "node-*.${local.region}.${var.cluster.domain}", Store = "aurora" }
  instance_state_names = ["pending", "running", "stopping", "stopped"]
}

locals {
  # A machine has links only with those whose mode is its own, or next to it.
  link_modes = ["off", "allow", "prefer", "require"]
  far_modes  = [for n, mode in local.link_modes : mode if abs(n - index(local.link_modes, var.cluster.link_tls)) > 1]
}

# The machines of release 0.5 and earlier have no TLS, and no tag Links: they are in "all" and not in "tagged".
data "aws_instances" "linked" {
  for_each             = { all = [], tagged = [local.link_modes], far = [local.far_modes] }
  instance_state_names = ["pending", "running"]

  filter {
    name   = "tag:Name"
    values = formatlist("%s-*.${local.region}.${var.cluster.domain}", ["manager", "node"])
  }

  dynamic "filter" {
    for_each = each.value
    content {
      name   = "tag:Links"
      values = filter.value
    }
  }
}

# Not as conditions of the data sources: Terraform would then read them only while it applies.
resource "terraform_data" "refusals" {
  lifecycle {
    precondition {
      condition = length(data.aws_instances.linked["far"].ids) == 0 && (
        !contains(local.far_modes, "off") || length(data.aws_instances.linked["all"].ids) == length(data.aws_instances.linked["tagged"].ids)
      )
      error_message = "link_tls_mode: a new machine could not reach those that run in ${local.region}. To turn TLS on, run `upgrade` with link_tls_mode = \"allow\", then \"prefer\", then \"require\". To turn it off, take these steps backwards. A cluster without TLS stays so with link-tls in decline."
    }
    precondition {
      condition     = !local.is_small || length(local.not_for_small) == 0
      error_message = "small: cannot be combined with ${join(", ", local.not_for_small)}. See examples/three-regions."
    }
    precondition {
      condition     = var.backups == null || !contains(var.cluster.decline, "backups")
      error_message = "decline: it has backups, but you give the input backups. Remove one of them."
    }
    precondition {
      condition     = !local.backs_up || local.shared_backups.bucket != null
      error_message = "backups: ${local.region} makes them, too, into the same bucket as ${var.cluster.home}. Give it the output of that region's module: backups = module.NAME.backups."
    }
    precondition {
      condition     = length(data.aws_instances.running_nodes.ids) <= var.nodes
      error_message = "nodes: ${local.region} runs ${length(data.aws_instances.running_nodes.ids)}, which may hold messages. Before you lower it to ${var.nodes}, evacuate, stop and forget the last ones: see \"Remove a node\" in terraform/README.md."
    }
    precondition {
      condition     = var.aurora != null || length(data.aws_instances.nodes_on_aurora.ids) == 0
      error_message = "aurora: nodes of ${local.region} keep their messages there, which this change would delete. First set aurora.in_use = false and run `upgrade`, which moves them to the volumes."
    }
  }
}
