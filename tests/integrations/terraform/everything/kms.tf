# Every single-Region aws_kms_* resource, and the data sources that read them.

variable "hsm" {
  type = object({ cluster_id = string, trust_anchor = string, password = string })
}

variable "valid_to" {
  type = list(string)
}

# These users have no identity policy, so only a grant or a key policy lets them use a key.
resource "aws_iam_user" "key_user" {
  for_each = toset(["revoked", "retired", "retired-by-arn", "named"])
  name     = each.key
}

resource "aws_kms_key" "data" {
  description             = var.changed ? "Customers' données" : "Data"
  enable_key_rotation     = true
  rotation_period_in_days = var.changed ? 180 : 90
  deletion_window_in_days = 7
  tags                    = local.tags
}

resource "aws_kms_key" "switched" {
  is_enabled          = !var.changed
  enable_key_rotation = !var.changed
}

resource "aws_kms_key" "kind" {
  for_each = {
    RSA_2048              = "ENCRYPT_DECRYPT"
    ECC_NIST_P256         = "SIGN_VERIFY"
    ECC_NIST_P384         = "KEY_AGREEMENT"
    ECC_NIST_EDWARDS25519 = "SIGN_VERIFY"
    HMAC_256              = "GENERATE_VERIFY_MAC"
    ML_DSA_65             = "SIGN_VERIFY"
  }
  customer_master_key_spec = each.key
  key_usage                = each.value
}

data "aws_iam_policy_document" "key" {
  statement {
    sid       = "Administration"
    actions   = ["kms:*"]
    resources = ["*"]
    principals {
      type        = "AWS"
      identifiers = [local.root]
    }
  }
  statement {
    actions   = var.changed ? ["kms:Encrypt", "kms:Decrypt"] : ["kms:Encrypt"]
    resources = ["*"]
    principals {
      type        = "AWS"
      identifiers = [aws_iam_user.key_user["named"].arn]
    }
  }
}

resource "aws_kms_key" "with_policy" {
  policy = data.aws_iam_policy_document.key.json
}

# Terraform doesn't manage this key, so it stays usable after a destroy.
data "aws_kms_key" "outside" {
  key_id = "alias/outside"
}

resource "aws_kms_key" "with_separate_policy" {}

resource "aws_kms_key_policy" "separate" {
  key_id = aws_kms_key.with_separate_policy.id
  policy = data.aws_iam_policy_document.key.json
}

resource "aws_kms_external_key" "imported" {
  description         = var.changed ? "Imported again" : "Imported"
  key_material_base64 = base64sha256("material")
  valid_to            = var.valid_to[var.changed ? 1 : 0]
  enabled             = true
  tags                = local.tags
}

resource "aws_kms_external_key" "without_material" {}

resource "aws_kms_alias" "moved" {
  name          = "alias/moved"
  target_key_id = var.changed ? aws_kms_key.with_policy.arn : aws_kms_key.data.id
}

resource "aws_kms_alias" "generated" {
  name_prefix   = "alias/generated-"
  target_key_id = aws_kms_key.kind["ECC_NIST_P256"].id
}

resource "aws_kms_grant" "outside" {
  for_each           = toset(["revoked", "retired", "retired-by-arn"])
  name               = each.key
  key_id             = each.key == "retired-by-arn" ? data.aws_kms_key.outside.arn : data.aws_kms_key.outside.id
  grantee_principal  = aws_iam_user.key_user[each.key].arn
  retiring_principal = local.root
  operations         = var.changed ? ["Encrypt", "Decrypt"] : ["Encrypt"]
  retire_on_delete   = each.key != "revoked"
}

resource "aws_kms_grant" "constrained" {
  key_id            = aws_kms_key.data.id
  grantee_principal = aws_iam_user.key_user["named"].arn
  operations        = ["GenerateDataKey"]
  constraints {
    encryption_context_subset = { table = "orders" }
  }
}

resource "aws_kms_ciphertext" "secret" {
  key_id    = aws_kms_key.data.id
  plaintext = var.changed ? "second" : "first"
  context   = { use = "test" }
}

resource "aws_kms_custom_key_store" "hsm" {
  custom_key_store_name    = var.changed ? "renamed" : "dedicated"
  cloud_hsm_cluster_id     = var.hsm.cluster_id
  trust_anchor_certificate = var.hsm.trust_anchor
  key_store_password       = var.hsm.password
}

data "aws_kms_alias" "generated" {
  name = aws_kms_alias.generated.name
}

data "aws_kms_public_key" "generated" {
  key_id = data.aws_kms_alias.generated.arn
}

data "aws_kms_ciphertext" "secret" {
  key_id    = data.aws_kms_key.outside.id
  plaintext = "from a data source"
}

data "aws_kms_secrets" "secret" {
  secret {
    name    = "secret"
    payload = aws_kms_ciphertext.secret.ciphertext_blob
    context = { use = "test" }
  }
  lifecycle {
    postcondition {
      condition     = self.plaintext["secret"] == aws_kms_ciphertext.secret.plaintext
      error_message = "The ciphertext decrypts to something else."
    }
  }
}

data "aws_kms_custom_key_store" "hsm" {
  custom_key_store_id = aws_kms_custom_key_store.hsm.id
}
