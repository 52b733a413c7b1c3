# The tests apply this directory twice: as it is, and with `changed` set. provider.tf comes from docs/integrations/recipes.md.

variable "changed" {
  default = false
}

data "aws_caller_identity" "current" {}
data "aws_partition" "current" {}

locals {
  root = "arn:${data.aws_partition.current.partition}:iam::${data.aws_caller_identity.current.account_id}:root"
  tags = var.changed ? { team = "billing", "cost centre" = "4711" } : { team = "payments", stage = "test" }
}
