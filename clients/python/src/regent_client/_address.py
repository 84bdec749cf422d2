import base64
import urllib.request
from urllib.parse import unquote, urlsplit

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


class Address:
    """A broker or a proxy. Its credentials are kept apart from `url`, so that no error or log line can show them."""

    def __init__(self, url: str, what: str = "url") -> None:
        try:
            parts = urlsplit(url.strip())
            self.host, self.is_tls = parts.hostname or "", parts.scheme == "https"
            self.port = parts.port or (443 if self.is_tls else 80)
            is_valid = self.host and parts.scheme in ("http", "https") and "@" not in parts.path + parts.query + parts.fragment
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError(f"{what} must be an http:// or https:// address, in which a password is percent-encoded")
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
        scheme = "https" if self.is_tls else "http"
        proxy = urllib.request.getproxies_environment().get(scheme)
        if proxy and self.host not in LOCAL_HOSTS and not urllib.request.proxy_bypass(f"{self.host}:{self.port}"):
            variable = f"{scheme.upper()}_PROXY"
            if "://" in proxy and not proxy.startswith("http://"):
                raise ValueError(f"{variable} must be an http:// address; add {self.host} to NO_PROXY to connect directly")
            self.proxy = Address(f"http://{proxy.removeprefix('http://')}", variable)
            if self.proxy.authorization:
                self.proxy_headers["Proxy-Authorization"] = self.proxy.authorization


def _basic(credentials: str) -> str:
    # Latin-1 is what aiohttp and Requests send.
    encoded = credentials.encode("latin-1" if max(credentials) <= "\xff" else "utf-8")
    return f"Basic {base64.b64encode(encoded).decode()}"
