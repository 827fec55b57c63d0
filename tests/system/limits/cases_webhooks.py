"""Cases for inbound webhooks."""

from __future__ import annotations

import hmac
import json
from pathlib import Path

from tests.system.limits.generator import KIB, PRODUCE_BODY, Range, Request, case

SECRET = "the-secret-of-the-limits-test"


def settings(directory: Path) -> dict[str, str]:
    """Write the secret file, and return the settings that define the hooks."""
    file = directory / "webhook-secret"
    file.write_text(SECRET)
    hooks = [{"name": scheme, "topic": "hooks", "scheme": scheme, "secret_files": [str(file)]} for scheme in ("github", "url")]
    hooks.append(hooks[0] | {"name": "form", "form_as_json": True})
    return {"auth__insecure_dev": "true", "webhooks__in": json.dumps(hooks)}


@case("POST /hooks/{name}", "POST /hooks/{name}/{secret}", body_limit=PRODUCE_BODY, size=Range(PRODUCE_BODY))
def event_with_a_long_id(api, size):
    body, delivery_id = api.chance.randbytes(size), api.name(8 * KIB)
    if api.route.endswith("{secret}"):
        return Request(f"/hooks/url/{SECRET}", body, {"ce-source": "/", "ce-id": delivery_id})
    signature = hmac.new(SECRET.encode(), body, "sha256").hexdigest()
    return Request("/hooks/github", body, {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Delivery": delivery_id})
