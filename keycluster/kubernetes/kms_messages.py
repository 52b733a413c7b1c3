"""The protobuf messages of Kubernetes' KMS v2 API (k8s.io/kms/apis/v2).

They are declared at import time, because generated code works only with certain versions of the protobuf library. The
`annotations` fields are omitted: this plugin sets none, and protobuf skips unknown fields.
"""

from typing import Any, Final

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

SERVICE: Final = "/v2.KeyManagementService"

_BYTES: Final = FieldDescriptorProto.TYPE_BYTES
_STRING: Final = FieldDescriptorProto.TYPE_STRING
_pool: Final = DescriptorPool()


def _message(name: str, /, **fields: FieldDescriptorProto.Type.ValueType) -> Any:
    """Returns the class of a message whose fields are numbered from 1, in the order of the arguments."""
    file = FileDescriptorProto(name=f"{name}.proto", package="v2", syntax="proto3")
    message = file.message_type.add(name=name)
    for number, (field, kind) in enumerate(fields.items(), start=1):
        message.field.add(name=field, number=number, type=kind, label=FieldDescriptorProto.LABEL_OPTIONAL)
    return GetMessageClass(_pool.AddSerializedFile(file.SerializeToString()).message_types_by_name[name])


StatusRequest: Final = _message("StatusRequest")
StatusResponse: Final = _message("StatusResponse", version=_STRING, healthz=_STRING, key_id=_STRING)
EncryptRequest: Final = _message("EncryptRequest", plaintext=_BYTES, uid=_STRING)
EncryptResponse: Final = _message("EncryptResponse", ciphertext=_BYTES, key_id=_STRING)
DecryptRequest: Final = _message("DecryptRequest", ciphertext=_BYTES, uid=_STRING, key_id=_STRING)
DecryptResponse: Final = _message("DecryptResponse", plaintext=_BYTES)
