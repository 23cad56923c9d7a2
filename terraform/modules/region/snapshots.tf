# A snapshot of each data volume every day.

data "aws_iam_policy_document" "assume_snapshots" {
  statement {
    actions = ["sts:AssumeRole"]
    principals {
      type        = "Service"
      identifiers = ["dlm.amazonaws.com"]
    }
  }
}

resource "aws_iam_role" "snapshots" {
  count              = var.snapshots_kept > 0 ? 1 : 0
  name               = "${local.name}-snapshots"
  assume_role_policy = data.aws_iam_policy_document.assume_snapshots.json
}

resource "aws_iam_role_policy_attachment" "snapshots" {
  count      = length(aws_iam_role.snapshots)
  role       = aws_iam_role.snapshots[0].name
  policy_arn = "arn:${data.aws_partition.current.partition}:iam::aws:policy/service-role/AWSDataLifecycleManagerServiceRole"
}

resource "aws_dlm_lifecycle_policy" "daily" {
  count              = length(aws_iam_role.snapshots)
  description        = "ShadowQ data volumes" # AWS allows few characters here. `terraform validate` checks only a constant.
  execution_role_arn = aws_iam_role.snapshots[0].arn

  policy_details {
    resource_types = ["VOLUME"]
    target_tags    = { Snapshots = var.zone_id }

    schedule {
      name      = "daily"
      copy_tags = true

      create_rule {
        interval      = 24
        interval_unit = "HOURS"
        times         = ["03:00"]
      }

      retain_rule {
        count = var.snapshots_kept
      }
    }
  }
}
