"""Decide which files of other versions are served: those that an open page may still load, for a limited time."""

from __future__ import annotations

RETENTION = 3600.0  # seconds after a service's last new version

# Scripts, styles and fonts need only a version after their name: app-9f3c.js, index-BxKqWmZa.css, 0a1b2c3d.woff2.
_CODE = r"([._-][\w-]*[0-9A-Z]|[0-9a-f]{8})[^/]*\.(m?js|css|wasm|woff2?|[ot]tf)"
# An image needs a hexadecimal or base64 hash, because photos and scans have numbers and dates in their names.
_HEX = "|".join(f"[0-9]{{{n},}}[a-f][0-9a-f]{{{7 - n},}}" for n in range(8))  # 8 or more digits, with a letter
_BASE64 = "|".join(rf"[\w-]{{{n}}}[A-Za-z0-9][A-Z][\w-]{{{6 - n}}}" for n in range(7))  # 8, with a capital inside a word
_IMAGE = rf"[.-]({_HEX}|{_BASE64})\.(png|jpe?g|gif|svg|webp|avif|ico)"
VERSIONED_ASSET = rf"({_CODE}|{_IMAGE})(\.(gz|br|zst))?$"  # for a search in a path, by Python or by Caddy
