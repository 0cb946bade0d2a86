"""Recognize the endpoints of S3 providers. restic expects the bucket in the path, and not in the host name."""

from __future__ import annotations

import re

_LABEL = r"[a-z0-9-]+"
_REGION = rf"(?!s3){_LABEL}"  # a bucket can be named like an endpoint, such as `s3-backups`
_ORACLE = rf"objectstorage\.(?P<region>{_LABEL})\.(?:oraclecloud[0-9]*|oci\.customer-oci)\.com"
# Only known endpoints: in any other host name, a first label may be an account, a region or a server.
_ENDPOINTS = (
    rf"s3(?:-{_LABEL})?(?:\.dualstack)?(?:\.{_REGION})?\.amazonaws\.com(?:\.cn)?",
    rf"s3(?:\.{_LABEL})?\.(?:backblazeb2\.com|wasabisys\.com|scw\.cloud|filebase\.com)",
    rf"s3\.{_LABEL}(?:\.io|\.perf)?\.cloud\.ovh\.(?:net|us)",
    rf"s3[.-]{_LABEL}\.ionoscloud\.com",
    rf"s3(?:\.private|\.direct)?\.{_LABEL}\.cloud-object-storage\.appdomain\.cloud",
    r"[a-z]{3}[0-9]+\.(?:digitaloceanspaces|your-objectstorage|vultrobjects)\.com",
    rf"{_LABEL}\.linodeobjects\.com",
    rf"sos-{_LABEL}\.exo\.io",
    rf"oss-{_LABEL}\.aliyuncs\.com",
    r"[0-9a-f]{32}(?:\.eu|\.fedramp)?\.r2\.cloudflarestorage\.com",
    r"storage\.googleapis\.com|storage\.yandexcloud\.net|fly\.storage\.tigris\.dev|t3\.storage\.dev|gateway\.storjshare\.io",
    rf"(?:{_LABEL}\.compat|vhcompat)\.{_ORACLE}",
)
_URL = re.compile(
    rf"(?P<scheme>https?://)(?:(?P<bucket>[^/]+?)\.)??(?P<endpoint>{'|'.join(_ENDPOINTS)})\.?(?P<port>:\d+|)(?P<path>/.*|)",
    re.IGNORECASE,
)


def correct_bucket_in_host(url: str) -> str | None:
    """Return the URL with the bucket moved from its host name to its path, or None if the host name has no bucket."""
    match = _URL.fullmatch(url)
    if not match or not match["bucket"]:
        return None
    bucket, path = f"/{match['bucket']}", match["path"].rstrip("/")
    endpoint = re.sub(r"^vhcompat\.", "NAMESPACE.compat.", match["endpoint"])
    is_repeated = f"{path}/".startswith(f"{bucket}/")
    return f"{match['scheme']}{endpoint}{match['port']}{path if is_repeated else bucket + path}"


def region_in_host(url: str) -> str:
    """Return the region of an Oracle endpoint, which rejects restic's default `us-east-1`. Empty for other providers."""
    match = _URL.fullmatch(url)
    return match["region"].lower() if match and match["region"] else ""
