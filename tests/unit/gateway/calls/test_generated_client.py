"""The OpenAPI document of awkward actor classes, as openapi-python-client and a validator read it."""

import importlib
import json
import pkgutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import jsonschema
import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from odd_actors import app
from redis_server import missing
from trilogue.cluster.gateway import Gateway, owner_token

GENERATOR = Path(sys.prefix, "openapi_generator/bin/openapi-python-client")


def generate(document: dict[str, Any], folder: Path) -> None:
    """Write the package `odd_client`. Any warning of the generator fails the test."""
    (folder / "api.json").write_text(json.dumps(document))
    (folder / "config.json").write_text('{"post_hooks": []}')
    options = "--path api.json --config config.json --meta none --output-path odd_client --fail-on-warning"
    command = [GENERATOR, "generate", *options.split()]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.part("web")
@in_system
async def test_the_generated_client_has_every_operation_and_its_calls_work(system: System) -> None:
    if not GENERATOR.exists():
        missing("openapi-python-client")
    gateway = Gateway(client=system.new_client)
    async with system.working(app):
        document = (await AsgiRequest(gateway, "GET", "openapi.json")).json
        generate(document, system.root)
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(system.root)
            package = importlib.import_module("odd_client")
            modules = [importlib.import_module(one.name) for one in pkgutil.walk_packages(package.__path__, "odd_client.")]
        assert sum(hasattr(one, "asyncio_detailed") for one in modules) == sum(map(len, document["paths"].values()))
        assert {"move", "order", "trees", "defaults", "tuples"} <= {path.rpartition("/")[2] for path in document["paths"]}

        transport = {"transport": httpx.ASGITransport(gateway)}
        models, shop, item = package.models, package.api.shop, package.api.shop_item
        async with package.AuthenticatedClient("http://localhost", owner_token(TOKEN), httpx_args=transport) as client:
            body = models.ShopMoveBody.from_dict({"address": {"city": "Oslo"}})
            assert (await shop.shop_move.asyncio("a/b", client=client, body=body)).city == "Oslo"
            body = models.ShopClashBody.from_dict({"problem": {"text": "a"}, "error": {"text": "b"}})
            assert (await shop.shop_clash.asyncio("a", client=client, body=body)).text == "ab"
            assert await item.shop_item_echo.asyncio("a", client=client, body=models.ShopItemEchoBody("text")) == "text"
            refused = await item.shop_item_echo.asyncio("a", client=client, body=models.ShopItemEchoBody(5))
            assert refused.type_ == "urn:trilogue:problem:invalid-arguments"
    await gateway.close()


@pytest.mark.part("web")
@in_system
async def test_what_is_hidden_from_generators_still_validates(system: System) -> None:
    gateway = Gateway(client=system.new_client)
    async with system.working(app):
        document = (await AsgiRequest(gateway, "GET", "openapi.json")).json
    await gateway.close()

    def accepts(class_name: str, method: str, **arguments: Any) -> bool:
        schema = document["paths"][f"/v1/actor/{class_name}/{{id}}/{method}"]["post"]["requestBody"]["content"][
            "application/json"
        ]
        return jsonschema.Draft202012Validator({**schema["schema"], "components": document["components"]}).is_valid(arguments)

    assert [accepts("ShopItem", "enums", language="c++", ratio=0.5, mixed=one) for one in (1, "a", 2)] == [True, True, False]
    assert not accepts("ShopItem", "enums", language="c++", ratio=0.6)
    assert [accepts("ShopItem", "trees", tree=[{"a": [leaf]}], value=1) for leaf in (1, "a")] == [True, False]
    assert [accepts("Shop", "order", order={}, wrapped={"@type": one}) for one in ("a", 1)] == [True, False]
    titles = [one["title"] for one in document["components"]["schemas"].values() if "properties" in one and "title" in one]
    assert len({*titles}) == len(titles)
    assert "Address" in titles
