"""The next step after a failed request to an S3-compatible store."""

import re

_ADVICE = {
    "Unable to parse config file": "correct the file, and save it as UTF-8 without a byte order mark",
    "CaUsedAsEndEntity": "give the store a certificate that is not itself a CA certificate",
    "(?i)certificate": "set AWS_CA_BUNDLE to the PEM file of the store's CA, and check the name in its certificate",
    "(?i)virtual.host|PathStyle": "set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true",
    "NoSuchBucket": "create the bucket, or correct its name or AWS_ENDPOINT_URL",
    "(?i)configured region|Region(Name)?\\b.*(wrong|valid)|Redirect": "set AWS_REGION to the bucket's region",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "InvalidAccessKeyId|SignatureDoesNotMatch|ExpiredToken|InvalidToken|credentials": (
        "check the AWS credentials, and that AWS_ENDPOINT_URL names their store"
    ),
    "AccessDenied|Forbidden|KMS|(?i:encryption)": (
        "allow these credentials to list, read, write and delete under the prefix. If the bucket's policy requires "
        "encryption, set AWS_SERVER_SIDE_ENCRYPTION"
    ),
}
"""The next step for each pattern in an error. The first match applies."""


def add_advice(cause: str) -> str:
    """Return the cause of a failed request, followed by the next step."""
    default = "check that the store is running, and that AWS_ENDPOINT_URL and the other AWS settings are correct"
    advice = next((advice for pattern, advice in _ADVICE.items() if re.search(pattern, cause)), default)
    return f"{cause.rstrip('.')}. Next step: {advice}"
