import base64
import urllib.request
from contextlib import suppress
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit

from ._log import log

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


class Address:
    """A broker or a proxy. Its credentials are kept apart from `url`, so that no error or log line can show them."""

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url.strip())
            self.host, self.is_tls = parts.hostname or "", parts.scheme == "https"
            self.port = parts.port or (443 if self.is_tls else 80)
            is_valid = self.host and parts.scheme in ("http", "https") and "@" not in parts.path + parts.query + parts.fragment
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError("url must be an http:// or https:// address, in which a password is percent-encoded")
        credentials, _, authority = parts.netloc.rpartition("@")
        self.prefix = parts.path.rstrip("/")
        self.url = f"{parts.scheme}://{authority}{self.prefix}"
        self.authorization = _basic(unquote(f"{parts.username}:{parts.password or ''}")) if credentials else None


class Broker(Address):
    """A broker, with the proxy that `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` choose for it."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.proxy: Address | None = None
        self.proxy_headers: dict[str, str] = {}
        scheme, variables = "https" if self.is_tls else "http", urllib.request.getproxies_environment()
        proxy = variables.get(scheme)
        if not proxy or self._is_exempt(variables.get("no", "")):
            return
        if "://" not in proxy or proxy.startswith("http://"):
            with suppress(ValueError):
                self.proxy = Address(f"http://{proxy.removeprefix('http://')}")
        if not self.proxy:
            # The variable may be meant for other programs.
            log.warning("%s_PROXY is not a valid http:// address, so %s is reached directly", scheme.upper(), self.url)
        elif self.proxy.authorization:
            self.proxy_headers["Proxy-Authorization"] = self.proxy.authorization

    def _is_exempt(self, no_proxy: str) -> bool:
        # urllib knows only names.
        for entry in no_proxy.split(","):
            with suppress(ValueError):
                if ip_address(self.host) in ip_network(entry.strip(), strict=False):
                    return True
        return self.host in LOCAL_HOSTS or bool(urllib.request.proxy_bypass(f"{self.host}:{self.port}"))


def _basic(credentials: str) -> str:
    # Latin-1 is what aiohttp and Requests send.
    encoded = credentials.encode("latin-1" if max(credentials) <= "\xff" else "utf-8")
    return f"Basic {base64.b64encode(encoded).decode()}"
