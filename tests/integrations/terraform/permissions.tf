# One resource for each way to give a user a permission.

data "aws_kms_key" "outside" {
  key_id = "alias/outside"
}

resource "aws_kms_alias" "second" {
  name          = "alias/second"
  target_key_id = data.aws_kms_key.outside.id
}

resource "aws_iam_user" "app" {
  name = "app"
}

resource "aws_iam_access_key" "app" {
  user = aws_iam_user.app.name
}

resource "aws_kms_grant" "app" {
  count             = 2
  key_id            = data.aws_kms_key.outside.id
  grantee_principal = aws_iam_user.app.arn
  operations        = ["Encrypt"]
  retire_on_delete  = count.index == 0
}

resource "aws_iam_user_policy" "app" {
  user = aws_iam_user.app.name
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "kms:Decrypt", Resource = "*" }]
  })
}

data "aws_iam_policy" "read_only" {
  arn = "arn:aws:iam::aws:policy/ReadOnlyAccess"
}

resource "aws_iam_user_policy_attachment" "app" {
  user       = aws_iam_user.app.name
  policy_arn = data.aws_iam_policy.read_only.arn
}

resource "aws_iam_group" "apps" {
  name = "apps"
}

resource "aws_iam_user_group_membership" "app" {
  user   = aws_iam_user.app.name
  groups = [aws_iam_group.apps.name]
}
