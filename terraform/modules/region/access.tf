# What machines may do: be reached by Session Manager, report their health, and read the secrets of their kind.
# They may write a secret only on its first day.

locals {
  secrets = { for kind, names in local.secrets_by_kind : kind => names if(kind == "host") == local.is_small }
  secrets_by_kind = {
    host    = { makes = ["link", "encryption", "authority", "ca", "access-key"], reads = [] }
    manager = { makes = ["link", "encryption", "access-key"], reads = ["etcd-client"] }
    node    = { makes = [], reads = ["link"] }
    etcd    = { makes = ["authority", "etcd-client"], reads = [] }
  }

  # kind -> the secrets of protections that are not declined. Whoever needs one may make it.
  optional_secrets = {
    for kind, names in { host = [], manager = ["link-authority"], node = ["link-authority", "node-key"], etcd = [] } :
    kind => setintersection(
      concat(names, local.backs_up && kind == local.backup_kind ? ["backup-key"] : []),
      keys(var.cluster.optional_secrets_writable_until),
    )
  }

  # takes a region and a secret
  secret_arn = "arn:${data.aws_partition.current.partition}:secretsmanager:%s:${data.aws_caller_identity.current.account_id}:secret:${var.cluster.name}/%s-??????"
}

data "aws_caller_identity" "current" {}

data "aws_partition" "current" {}

data "aws_iam_policy_document" "assume" {
  statement {
    actions = ["sts:AssumeRole"]
    principals {
      type        = "Service"
      identifiers = ["ec2.amazonaws.com"]
    }
  }
}

data "aws_iam_policy_document" "machine" {
  for_each = local.secrets

  # The first machine that needs a secret makes it, in the home region. The others read their region's copy.
  statement {
    actions   = ["secretsmanager:GetSecretValue"]
    resources = formatlist(local.secret_arn, local.region, concat(each.value.makes, each.value.reads, tolist(local.optional_secrets[each.key])))
  }

  dynamic "statement" {
    for_each = length(each.value.makes) > 0 ? [each.value.makes] : []
    content {
      actions   = ["secretsmanager:PutSecretValue"]
      resources = formatlist(local.secret_arn, var.cluster.home, statement.value)
      condition {
        test     = "DateLessThan"
        variable = "aws:CurrentTime"
        values   = [var.cluster.secrets_writable_until]
      }
    }
  }

  dynamic "statement" {
    for_each = local.optional_secrets[each.key]
    content {
      actions   = ["secretsmanager:PutSecretValue"]
      resources = [format(local.secret_arn, var.cluster.home, statement.value)]
      condition {
        test     = "DateLessThan"
        variable = "aws:CurrentTime"
        values   = [var.cluster.optional_secrets_writable_until[statement.value]]
      }
    }
  }

  # AWS's policy for Session Manager allows reading every parameter of the account.
  statement {
    effect    = "Deny"
    actions   = ["ssm:GetParameter", "ssm:GetParameters"]
    resources = ["*"]
  }

  # Secrets Manager writes replicas with the rights of whoever puts the value, and needs Encrypt for their keys.
  statement {
    actions   = concat(["kms:Decrypt"], length(each.value.makes) + length(local.optional_secrets[each.key]) > 0 ? ["kms:GenerateDataKey", "kms:Encrypt"] : [])
    resources = ["*"]
    condition {
      test     = "StringLike"
      variable = "kms:ViaService"
      values   = ["secretsmanager.*.amazonaws.com"]
    }
    condition {
      test     = "StringLike"
      variable = "kms:EncryptionContext:SecretARN"
      values   = ["arn:*:secretsmanager:*:*:secret:${var.cluster.name}/*"]
    }
  }

  statement {
    actions   = ["cloudwatch:PutMetricData"]
    resources = ["*"]
    condition {
      test     = "StringEquals"
      variable = "cloudwatch:namespace"
      values   = ["ShadowQ"]
    }
  }
}

resource "aws_iam_role" "this" {
  for_each           = local.secrets
  name               = "${local.name}-${each.key}"
  assume_role_policy = data.aws_iam_policy_document.assume.json
}

resource "aws_iam_role_policy" "this" {
  for_each = local.secrets
  role     = aws_iam_role.this[each.key].id
  policy   = data.aws_iam_policy_document.machine[each.key].json
}

resource "aws_iam_role_policy_attachment" "session_manager" {
  for_each   = local.secrets
  role       = aws_iam_role.this[each.key].name
  policy_arn = "arn:${data.aws_partition.current.partition}:iam::aws:policy/AmazonSSMManagedInstanceCore"
}

resource "aws_iam_instance_profile" "this" {
  for_each = local.secrets
  name     = aws_iam_role.this[each.key].name
  role     = aws_iam_role.this[each.key].name
}
