# The aws_iam_* resources. Each way to give a permission has its own principal, which may encrypt only because of it.

variable "issuer" {
  type = object({ url = string, audience = string, subject = string })
}

locals {
  may_encrypt = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect   = "Allow"
        Action   = var.changed ? ["kms:Encrypt", "kms:Decrypt"] : ["kms:Encrypt"]
        Resource = data.aws_kms_key.outside.arn
      },
      {
        Effect    = "Allow"
        Action    = "s3:GetObject"
        Resource  = "arn:aws:s3:::reports/a+b %20/$${aws:username}/*"
        Condition = { StringEquals = { "s3:ExistingObjectTag/team" = "payments" } }
      },
    ]
  })
  trusts_account = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = var.changed ? ["sts:AssumeRole", "sts:TagSession"] : ["sts:AssumeRole"]
      Principal = { AWS = aws_iam_user.assumer.arn }
    }]
  })
  ways   = toset(["inline", "attached", "exclusive", "shared"])
  groups = setunion(local.ways, ["listed"])
}

resource "aws_iam_policy" "encrypt" {
  for_each    = toset(["attached", "exclusive", "shared", "boundary"])
  name        = each.key
  path        = "/keys/"
  description = each.key == "attached" ? "Encrypts with one key" : null
  policy      = local.may_encrypt
  tags        = local.tags
}

# Users

resource "aws_iam_user" "user" {
  for_each = setunion(local.ways, [for group in local.groups : "in-${group}"])
  name     = each.key
}

resource "aws_iam_access_key" "user" {
  for_each = aws_iam_user.user
  user     = each.value.name
}

resource "aws_iam_user" "assumer" {
  name = "assumer"
}

resource "aws_iam_access_key" "assumer" {
  user = aws_iam_user.assumer.name
}

resource "aws_iam_access_key" "deactivated" {
  user   = aws_iam_user.user["inline"].name
  status = var.changed ? "Inactive" : "Active"
}

resource "aws_iam_user" "renamed" {
  name                 = var.changed ? "robert" : "bob"
  path                 = var.changed ? "/staff/" : "/"
  permissions_boundary = var.changed ? null : aws_iam_policy.encrypt["boundary"].arn
  tags                 = local.tags
}

resource "aws_iam_user" "forced" {
  name                 = "forced"
  path                 = var.changed ? "/staff/" : "/"
  permissions_boundary = var.changed ? aws_iam_policy.encrypt["boundary"].arn : null
  force_destroy        = true
}

resource "aws_iam_user_policy" "inline" {
  user   = aws_iam_user.user["inline"].name
  policy = local.may_encrypt
}

resource "aws_iam_user_policies_exclusive" "inline" {
  user_name    = aws_iam_user.user["inline"].name
  policy_names = [aws_iam_user_policy.inline.name]
}

resource "aws_iam_user_policy_attachment" "attached" {
  for_each   = toset(["attached", "exclusive"])
  user       = aws_iam_user.user[each.key].name
  policy_arn = aws_iam_policy.encrypt[each.key].arn
}

resource "aws_iam_user_policy_attachments_exclusive" "exclusive" {
  user_name   = aws_iam_user.user["exclusive"].name
  policy_arns = [aws_iam_user_policy_attachment.attached["exclusive"].policy_arn]
}

# Groups

resource "aws_iam_group" "group" {
  for_each = local.groups
  name     = each.key
}

resource "aws_iam_group" "renamed" {
  name = var.changed ? "staff" : "employees"
  path = var.changed ? "/people/" : "/"
}

resource "aws_iam_user_group_membership" "member" {
  for_each = local.ways
  user     = aws_iam_user.user["in-${each.key}"].name
  groups   = [aws_iam_group.group[each.key].name]
}

resource "aws_iam_group_membership" "listed" {
  name  = "listed"
  group = aws_iam_group.group["listed"].name
  users = [aws_iam_user.user["in-listed"].name, var.changed ? aws_iam_user.forced.name : aws_iam_user.assumer.name]
}

resource "aws_iam_group_policy" "inline" {
  for_each = toset(["inline", "listed"])
  name     = "encrypt"
  group    = aws_iam_group.group[each.key].name
  policy   = local.may_encrypt
}

resource "aws_iam_group_policies_exclusive" "inline" {
  group_name   = aws_iam_group.group["inline"].name
  policy_names = [aws_iam_group_policy.inline["inline"].name]
}

resource "aws_iam_group_policy_attachment" "attached" {
  for_each   = toset(["attached", "exclusive"])
  group      = aws_iam_group.group[each.key].name
  policy_arn = aws_iam_policy.encrypt[each.key].arn
}

resource "aws_iam_group_policy_attachments_exclusive" "exclusive" {
  group_name  = aws_iam_group.group["exclusive"].name
  policy_arns = [aws_iam_group_policy_attachment.attached["exclusive"].policy_arn]
}

# Roles

resource "aws_iam_role" "role" {
  for_each             = local.ways
  name                 = each.key
  path                 = "/workloads/"
  description          = var.changed == (each.key == "inline") ? "Encrypts" : null
  max_session_duration = var.changed ? 7200 : 3600
  permissions_boundary = var.changed == (each.key == "inline") ? aws_iam_policy.encrypt["boundary"].arn : null
  assume_role_policy   = local.trusts_account
  tags                 = local.tags
}

resource "aws_iam_role" "forced" {
  name                  = "forced"
  assume_role_policy    = local.trusts_account
  force_detach_policies = true
}

resource "aws_iam_role_policy" "inline" {
  for_each = { inline = aws_iam_role.role["inline"].id, pod = aws_iam_role.pod.id }
  name     = "encrypt"
  role     = each.value
  policy   = local.may_encrypt
}

resource "aws_iam_role_policies_exclusive" "inline" {
  role_name    = aws_iam_role.role["inline"].name
  policy_names = [aws_iam_role_policy.inline["inline"].name]
}

resource "aws_iam_role_policy_attachment" "attached" {
  for_each   = toset(["attached", "exclusive"])
  role       = aws_iam_role.role[each.key].name
  policy_arn = aws_iam_policy.encrypt[each.key].arn
}

resource "aws_iam_role_policy_attachments_exclusive" "exclusive" {
  role_name   = aws_iam_role.role["exclusive"].name
  policy_arns = [aws_iam_role_policy_attachment.attached["exclusive"].policy_arn]
}

resource "aws_iam_policy_attachment" "shared" {
  name       = "shared"
  policy_arn = aws_iam_policy.encrypt["shared"].arn
  users      = [aws_iam_user.user["shared"].name]
  groups     = [aws_iam_group.group["shared"].name]
  roles      = [aws_iam_role.role["shared"].name]
}

# Identity tokens

resource "aws_iam_openid_connect_provider" "cluster" {
  url             = var.issuer.url
  client_id_list  = [var.issuer.audience, var.changed ? "second" : "first"]
  thumbprint_list = [sha1(var.changed ? "second" : "first")]
  tags            = local.tags
}

data "aws_iam_policy_document" "pod" {
  statement {
    actions = ["sts:AssumeRoleWithWebIdentity"]
    principals {
      type        = "Federated"
      identifiers = [aws_iam_openid_connect_provider.cluster.arn]
    }
    condition {
      test     = "StringEquals"
      variable = "${trimprefix(var.issuer.url, "https://")}:sub"
      values   = [var.issuer.subject]
    }
  }
}

resource "aws_iam_role" "pod" {
  name               = "pod"
  assume_role_policy = data.aws_iam_policy_document.pod.json
}

# Data sources

data "aws_iam_user" "renamed" {
  user_name = aws_iam_user.renamed.name
}

data "aws_iam_users" "staff" {
  path_prefix = "/staff/"
  depends_on  = [aws_iam_user.renamed, aws_iam_user.forced]
}

data "aws_iam_access_keys" "assumer" {
  user = aws_iam_access_key.assumer.user
}

data "aws_iam_group" "listed" {
  group_name = aws_iam_group_membership.listed.group
}

data "aws_iam_role" "pod" {
  name = aws_iam_role.pod.name
}

data "aws_iam_roles" "workloads" {
  path_prefix = "/workloads/"
  depends_on  = [aws_iam_role.role]
}

data "aws_iam_session_context" "pod" {
  arn        = "arn:aws:sts::${data.aws_caller_identity.current.account_id}:assumed-role/pod/session"
  depends_on = [aws_iam_role.pod]
}

data "aws_iam_policy" "by_name" {
  name = aws_iam_policy.encrypt["attached"].name
}

data "aws_iam_openid_connect_provider" "by_url" {
  url        = var.issuer.url
  depends_on = [aws_iam_openid_connect_provider.cluster]
}
