"""Finds the Base64 of a ciphertext in a text file."""

import json


def base64_in(text: str) -> str:
    """Accepts Base64 with any white space, and the JSON that --json and AWS's tools print.

    Raises ValueError, or RecursionError for deeply nested JSON.
    """
    if text.lstrip().startswith("{"):
        found = json.loads(text).get("CiphertextBlob")
        if not isinstance(found, str):
            raise ValueError("the JSON has no CiphertextBlob")
        text = found
    return "".join(text.split())
