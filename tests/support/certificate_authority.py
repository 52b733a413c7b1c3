"""CAs, certificates and CRLs for logins through IAM Roles Anywhere."""

import json
from base64 import b64encode
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.cluster.wire import rolesanywhere as wire

LONG_AGO, FAR_AHEAD = datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
_USAGES = (
    "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign crl_sign "
    "encipher_only decipher_only"
)


def key_usage(*allowed):
    return x509.KeyUsage(**{name: name in allowed for name in _USAGES.split()})


@dataclass(frozen=True)
class Holder:
    """A certificate with its key. `intermediates` lead from it to its root."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
    intermediates: tuple[x509.Certificate, ...] = ()

    @property
    def pem(self):
        return self.certificate.public_bytes(Encoding.PEM).decode()

    @property
    def key_pem(self):
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()

    @property
    def source(self):
        """The source of a trust anchor for this CA."""
        return wire.AnchorSource(source_type=wire.BUNDLE, source_data=wire.SourceData(x509_certificate_data=self.pem))

    def issue(self, subject="CN=db1,O=Example", *extensions, **options):
        is_root = self.certificate.subject == self.certificate.issuer
        made = make(subject, *extensions, issuer=self, **options)
        return Holder(made.certificate, made.key, () if is_root else (self.certificate, *self.intermediates))

    def crl(self, *revoked, issued=LONG_AGO, serials=()):
        builder = x509.CertificateRevocationListBuilder(
            self.certificate.subject,
            issued,
            issued + timedelta(days=1),
            revoked_certificates=[
                x509.RevokedCertificateBuilder(serial, issued).build()
                for serial in (*(one.certificate.serial_number for one in revoked), *serials)
            ],
        )
        return builder.sign(self.key, SHA256()).public_bytes(Encoding.PEM)

    def sign(self, message):
        if isinstance(self.key, rsa.RSAPrivateKey):
            return self.key.sign(message, padding.PKCS1v15(), SHA256())
        return self.key.sign(message, ec.ECDSA(SHA256()))

    def save(self, path):
        """Writes the key, the certificate and its intermediates to one PEM file, and returns its path."""
        chain = b"".join(one.public_bytes(Encoding.PEM) for one in (self.certificate, *self.intermediates))
        path.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + chain)
        return path

    def http_request(self, endpoint, region, members):
        """Returns the headers and the body of CreateSession in the AWS API. botocore makes the string to sign."""
        der, *others = (
            b64encode(one.public_bytes(Encoding.DER)).decode() for one in (self.certificate, *self.intermediates)
        )
        date, body = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}", json.dumps(members).encode()
        headers = {"host": endpoint.partition("://")[2], "x-amz-date": date, "x-amz-x509": der}
        headers |= {"x-amz-x509-chain": ",".join(others)} if others else {}
        request = AWSRequest("POST", f"{endpoint}/sessions", headers, body)
        request.context["timestamp"] = date
        signer = SigV4Auth(None, "rolesanywhere", region)
        algorithm = f"AWS4-X509-{'RSA' if isinstance(self.key, rsa.RSAPrivateKey) else 'ECDSA'}-SHA256"
        signed = signer.string_to_sign(request, signer.canonical_request(request)).replace(
            "AWS4-HMAC-SHA256", algorithm
        )
        headers["authorization"] = (
            f"{algorithm} Credential={self.certificate.serial_number}/{signer.credential_scope(request)}, "
            f"SignedHeaders={';'.join(headers)}, Signature={self.sign(signed.encode()).hex()}"
        )
        return headers, body

    def proof(self, signed_at, **fields):
        """Returns the proof for a native CreateSession with these fields."""
        der, *others = (one.public_bytes(Encoding.DER) for one in (self.certificate, *self.intermediates))
        signature = self.sign(wire.signed_message(wire.CreateSessionRequest(**fields), der, signed_at))
        return wire.CertificateProof(
            certificate=der, intermediates=tuple(others), signed_at=signed_at, signature=signature
        )


def make(subject, *extensions, issuer=None, is_ca=False, key=None, start=LONG_AGO, end=FAR_AHEAD):
    """Without an issuer, the certificate is self-signed. `extensions` replace the usual ones of their types."""
    key, name = key or ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    usage = key_usage("key_cert_sign", "crl_sign") if is_ca else key_usage("digital_signature")
    builder = x509.CertificateBuilder(
        name if issuer is None else issuer.certificate.subject,
        name,
        key.public_key(),
        x509.random_serial_number(),
        start,
        end,
    )
    for one in {type(one): one for one in (x509.BasicConstraints(is_ca, None), usage, *extensions)}.values():
        is_optional = isinstance(one, x509.ExtendedKeyUsage | x509.SubjectAlternativeName | x509.NameConstraints)
        builder = builder.add_extension(one, critical=not (is_optional and subject))
    return Holder(builder.sign(key if issuer is None else issuer.key, SHA256()), key)


def new_ca(subject="CN=Example Root", *extensions, **options):
    return make(subject, *extensions, is_ca=True, **options)


def certificate_trust_policy(anchor_arn, **tags):
    """`tags` are conditions on principal tags. Their names have `_` for `/`."""
    condition = {"ArnEquals": {"aws:SourceArn": anchor_arn}} if anchor_arn else {}
    if tags:
        condition["StringEquals"] = {f"aws:PrincipalTag/{name.replace('_', '/')}": one for name, one in tags.items()}
    statement = {
        "Effect": "Allow",
        "Principal": {"Service": "rolesanywhere.amazonaws.com"},
        "Action": ["sts:AssumeRole", "sts:TagSession", "sts:SetSourceIdentity"],
        **({"Condition": condition} if condition else {}),
    }
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})
