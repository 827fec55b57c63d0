"""Host names and IP addresses with a special meaning."""

import ipaddress
from typing import Final

ALL_ADDRESSES: Final = "*"
"""The value of ``http.host`` that listens on every address, IPv4 and IPv6."""
ALL_IPV4_ADDRESSES: Final = "0.0.0.0"  # noqa: S104  (used only if the operator asks for it)


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is ``localhost`` or a loopback address, which may have brackets or an IPv6 zone.

    This decides where TLS is optional and where the token ``dev`` works, so other names are not resolved: the owner of a
    name could point it elsewhere later.
    """
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host == "localhost"
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:  # such as ::ffff:127.0.0.1
        return address.ipv4_mapped.is_loopback
    return address.is_loopback
