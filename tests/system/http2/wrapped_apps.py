"""The node inside each kind of ASGI middleware. All but ``bare`` and ``proxy_fix`` refuse requests to ``/private``."""

from hypercorn.middleware import ProxyFixMiddleware

from ayder.http.asgi import app as bare


async def ordinary(scope, receive, send):
    if scope.get("path") == "/private":
        await send({"type": "http.response.start", "status": 403})
        await send({"type": "http.response.body"})
    else:
        await bare(scope, receive, send)


class TransparentProxy:
    """Passes ``isinstance``, like the proxies of wrapt."""

    __class__ = property(lambda _: type(bare))

    def __getattr__(self, name):
        return getattr(bare, name)

    def __setattr__(self, name, value):
        setattr(bare, name, value)

    async def __call__(self, scope, receive, send):
        await ordinary(scope, receive, send)


proxy_fix = ProxyFixMiddleware(bare)
transparent_proxy = TransparentProxy()
