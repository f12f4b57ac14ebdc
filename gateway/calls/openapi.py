"""Builds the OpenAPI 3.1 document of the actor routes from the catalogue, for the rights of one member. Pure."""

import re
from typing import Any, Final
from urllib.parse import quote

from trilogue.actors.protocol.globs import Automaton
from trilogue.durable.catalogue.entries import DEFINITIONS, MEMBERS, SCALAR, Catalogue, ClassDescription, Schema
from trilogue.gateway.auth.access import MemberRights
from trilogue.gateway.calls import client_generators
from trilogue.gateway.calls.call_rights import shown_to
from trilogue.gateway.responses import JSON, HttpResponse, json_response

_SCHEMAS: Final = "#/components/schemas/"
_DESCRIPTION_BYTE_S: Final = 30e-6  # Descriptions are compressed, and similar methods take few bytes.
_PATTERN_CHARACTER_S: Final = 2e-6
_TEXT: Final = {"type": "string"}
_BOOLEAN: Final = {"type": "boolean"}
_SEQ: Final = {"type": "integer", "minimum": 1}
_STALL: Final = {"type": "object", "properties": {"type": _TEXT, "message": _TEXT}}
_SHARED_SCHEMAS: Final = {
    "Accepted": {"type": "object", "required": ["seq"], "properties": {"seq": _SEQ, "location": _TEXT, "stalled": _STALL}},
    "CallProgress": {
        "type": "object",
        "required": ["status", "waits_for", "due_ms", "last_event"],
        "properties": {
            "status": {**_TEXT, "description": "Such as waiting, running, suspended, parked, succeeded or failed."},
            "waits_for": {"type": "array", "items": _TEXT, "description": "Such as signal:approval, sleep:month or turn."},
            "due_ms": {"type": ["integer", "null"], "description": "The Unix time of its next sleep's end, timeout or retry."},
            "last_event": {"anyOf": [{"$ref": f"{_SCHEMAS}CallEvent"}, {"type": "null"}]},
        },
    },
    "CallEvent": {
        "type": "object",
        "required": ["position", "step", "value"],
        "properties": {"position": _SEQ, "step": _TEXT, "value": {}},
    },
    "Cancellation": {"type": "object", "required": ["cancelled"], "properties": {"cancelled": _BOOLEAN}},
    "SignalReceipt": {"type": "object", "required": ["stored"], "properties": {"stored": _BOOLEAN}},
    "Problem": {
        "type": "object",
        "required": ["status", "title", "detail"],
        "properties": {
            "type": {**_TEXT, "description": "A URI that names the kind of error."},
            "status": {"type": "integer"},
            "title": _TEXT,
            "detail": _TEXT,
            "stalled": _STALL,
            "seq": _SEQ,
            "location": _TEXT,
            "error": {
                "description": "The exception that the method raised.",
                "type": "object",
                "required": ["type", "message"],
                "properties": {"type": _TEXT, "message": _TEXT, "traceback": _TEXT, "resumed_as": {"type": "integer"}},
            },
        },
    },
}
_PROBLEMS: Final = {
    "400": "The request or its arguments are invalid. Nothing was stored.",
    "404": "The class, the method or the result does not exist.",
    "409": "The Idempotency-Key was used for a different call, or the actor's session is closed.",
    "422": "The method raised a TerminalError, or its validators refused an argument. The state is unchanged.",
    "500": "The method raised another exception. The state is unchanged.",
    "503": "The system does not answer. The call may still run.",
    "504": "The call is late or stalled by an error, and may still run. If it is stored, Location has the path of its result.",
    "default": "The token, its rights or its limits do not allow the request.",
}
_RESPONSES: Final = {
    "202": {
        "description": "The call is stored. Unless it is one-way, Location has the path of its result.",
        "headers": {"Location": {"schema": _TEXT}},
        "content": {JSON: {"schema": {"$ref": f"{_SCHEMAS}Accepted"}}},
    },
    **{
        status: {"description": text, "content": {"application/problem+json": {"schema": {"$ref": f"{_SCHEMAS}Problem"}}}}
        for status, text in _PROBLEMS.items()
    },
}


def _parameter(name: str, place: str, schema: Schema, description: str) -> dict[str, Any]:
    return {"name": name, "in": place, "required": place == "path", "schema": schema, "description": description}


_ID: Final = _parameter("id", "path", {**_TEXT, "minLength": 1}, "The actor's id.")
_KEY: Final = _parameter("Idempotency-Key", "header", _TEXT, "For 24 hours, a repeated call gets the original's result.")
_PREFER: Final = _parameter("Prefer", "header", _TEXT, "`wait=SECONDS` sets the timeout. `respond-async` does not wait.")
_ONE_WAY: Final = _parameter("one_way", "query", {"type": "boolean"}, "Store the call, and keep no result.")
_CALL: Final = _parameter("seq", "path", _SEQ, "The seq of the call.")
_ONLY_FOR_CALLS: Final = "202", "409", "422", "500", "504"


def document(catalogue: Catalogue, rights: MemberRights, root: str) -> dict[str, Any]:
    """Return the OpenAPI document. `root` is the path at which the gateway is mounted.

    A method is included only if the rights allow calling it on at least one actor.
    """
    paths: dict[str, Any] = {}
    schemas, tags = dict[str, Any](_SHARED_SCHEMAS), []
    readable, writable = Automaton(rights.read), Automaton(rights.write)
    for name in catalogue.names:
        may_read, may_write = readable.may_continue(f"{name}/"), writable.may_continue(f"{name}/")
        if may_read or may_write:
            described = catalogue.described(name)
            paths |= _ClassPaths(shown_to(rights, described), schemas).paths(may_write)
            tags.append({"name": name, "description": described.doc})
    components: dict[str, Any] = {"schemas": client_generators.adapt(paths, schemas), "responses": _RESPONSES}
    components["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}}
    return {
        "openapi": "3.1.0",
        "info": {"title": "trilogue actors", "version": str(catalogue.number)},
        "servers": [{"url": root or "/"}],
        "security": [{"token": []}],
        "tags": tags,
        "paths": paths,
        "components": components,
    }


def document_response(catalogue: Catalogue, rights: MemberRights, root: str) -> HttpResponse:
    return json_response(document(catalogue, rights, root))


def document_s(catalogue: Catalogue, rights: MemberRights) -> float:
    """Estimate the longest time that `document_response` takes (``heavy_work``)."""
    size_bytes = sum(len(description) for _, description, *_ in catalogue.entries.values())
    return size_bytes * _DESCRIPTION_BYTE_S + sum(map(len, (*rights.read, *rights.write))) * _PATTERN_CHARACTER_S


class _ClassPaths:
    """Builds the OpenAPI paths of one actor class. The schema definitions that the paths use are added to `schemas`."""

    def __init__(self, described: ClassDescription, schemas: dict[str, Any]) -> None:
        self._class, self._schemas = described, schemas

    def paths(self, may_write: bool) -> dict[str, Any]:
        paths, class_name = dict[str, Any](), quote(self._class.name)
        for name, method in self._class.methods.items():
            if not method.problem and (method.is_read_only or may_write):
                operations = self._reading(name) if method.is_read_only else self._writing(name)
                paths[f"/v1/actor/{class_name}/{{id}}/{quote(name)}"] = operations
        fetch = self._operation("result.fetch", "Wait for the result of a stored call.", [_CALL, _PREFER], {}, "409", "504")
        paths[f"/v1/result/{class_name}/{{id}}/{{seq}}"] = {"get": fetch}
        paths[f"/v1/result/{class_name}/{{id}}/{{seq}}/events"] = {"get": self._following()}
        paths[f"/v1/result/{class_name}/{{id}}/{{seq}}/progress"] = {"get": self._showing()}
        if may_write:
            paths[f"/v1/result/{class_name}/{{id}}/{{seq}}/cancel"] = {"post": self._cancelling()}
            paths[f"/v1/result/{class_name}/{{id}}/{{seq}}/signals/{{name}}"] = {"post": self._signalling()}
        return paths

    def _following(self) -> dict[str, Any]:
        parameters = [
            _parameter("after", "query", {"type": "integer", "minimum": 0}, "The position after which the events begin."),
            _parameter("Last-Event-ID", "header", _TEXT, "The id of the last event that was received. It overrides `after`."),
        ]
        meaning = "Events whose JSON has `position`, `step`, and `value` or `discards`. The call's last one is named `end`."
        content = {"text/event-stream": {"schema": _TEXT}}
        return self._on_call("events", "Follow the events of a stored call.", parameters, meaning, content)

    def _showing(self) -> dict[str, Any]:
        content = {JSON: {"schema": {"$ref": f"{_SCHEMAS}CallProgress"}}}
        return self._on_call("progress", "Show where a stored call is.", [], "Its status, waits and last event.", content)

    def _cancelling(self) -> dict[str, Any]:
        running = _parameter("running", "query", _BOOLEAN, "With `false`, only a call that has not begun is cancelled.")
        content = {JSON: {"schema": {"$ref": f"{_SCHEMAS}Cancellation"}}}
        return self._on_call("cancel", "Cancel or stop a stored call.", [running], "Whether it is cancelled.", content)

    def _signalling(self) -> dict[str, Any]:
        parameters = [
            _parameter("name", "path", {**_TEXT, "minLength": 1, "maxLength": 255}, "The signal's name."),
            {**_KEY, "description": "Signals with the same name and key count once."},
        ]
        content = {JSON: {"schema": {"$ref": f"{_SCHEMAS}SignalReceipt"}}}
        meaning = "False if the call has ended, or if this name already has its answer or has timed out."
        operation = self._on_call("signal", "Send a signal to a stored call.", parameters, meaning, content)
        return {**operation, "requestBody": {"required": True, "content": {JSON: {"schema": {}}}}}

    def _on_call(self, name: str, doc: str, parameters: list[Any], meaning: str, content: dict[str, Any]) -> dict[str, Any]:
        """Return an operation on a stored call. `meaning` and `content` describe its successful response."""
        operation = self._operation(f"result.{name}", doc, [_CALL, *parameters], None, *_ONLY_FOR_CALLS)
        return {**operation, "responses": {"200": {"description": meaning, "content": content}, **operation["responses"]}}

    def _writing(self, name: str) -> dict[str, Any]:
        method = self._class.methods[name]
        operation = self._operation(name, method.doc, [_KEY, _PREFER, _ONE_WAY], method.result)
        return {"post": {**operation, "requestBody": self._body(name)}}

    def _reading(self, name: str) -> dict[str, Any]:
        method, query = self._class.methods[name], []
        for key, schema in method.parameters.items():
            converted = {"schema": self._converted(schema)}
            form = converted if self._is_scalar(schema) else {"content": {JSON: converted}}
            query.append({"name": key, "in": "query", "required": key in method.required, **form})
        post = self._operation(name, method.doc, [_PREFER], method.result, "202", "409")
        get = self._operation(f"{name}.get", method.doc, [_PREFER, *query], method.result, "202", "409")
        return {"get": get, "post": {**post, "requestBody": self._body(name)}}

    def _operation(self, name: str, doc: str, parameters: list[Any], result: Schema | None, *omitted: str) -> dict[str, Any]:
        responses: dict[str, Any] = {one: {"$ref": f"#/components/responses/{one}"} for one in _RESPONSES if one not in omitted}
        if result is not None:
            responses["200"] = {"description": "The method's result.", "content": {JSON: {"schema": self._converted(result)}}}
        return {
            "operationId": f"{_escaped(self._class.name)}.{name}",
            "tags": [self._class.name],
            "description": doc,
            "summary": doc.partition("\n")[0] or name,
            "parameters": [_ID, *parameters],
            "responses": dict(sorted(responses.items())),
        }

    def _body(self, name: str) -> dict[str, Any]:
        method = self._class.methods[name]
        properties = {key: self._converted(schema) for key, schema in method.parameters.items()}
        schema = {"type": "object", "properties": properties, "required": method.required, "additionalProperties": False}
        return {"required": bool(method.required), "content": {JSON: {"schema": schema}}}

    def _is_scalar(self, schema: Schema) -> bool:
        if "$ref" in schema:
            return "enum" in self._class.definitions.get(schema["$ref"].removeprefix(DEFINITIONS), {})
        if "anyOf" in schema:
            return all(map(self._is_scalar, schema["anyOf"]))
        return schema.get("type", "object") not in ("object", "array")

    def _converted(self, item: Any) -> Any:
        """Copy part of a schema, dropping trilogue's own keywords and pointing its references at the OpenAPI components."""
        if type(item) is dict:
            return {key: self._converted(value) for key, value in item.items() if key not in (SCALAR, MEMBERS)}
        if type(item) is list:
            return [*map(self._converted, item)]
        if type(item) is str and item.startswith(DEFINITIONS) and (name := item[len(DEFINITIONS) :]) in self._class.definitions:
            key = f"{_escaped(self._class.name)}.{_escaped(name)}"
            if key not in self._schemas:
                self._schemas[key] = {}  # Reserve the key first, because a definition may refer to itself.
                self._schemas[key] = self._converted(self._class.definitions[name])
            return _SCHEMAS + key
        return item


def _escaped(name: str) -> str:
    """Escape the characters that are forbidden in an OpenAPI component key. Escape dots too, because keys are CLASS.NAME."""
    return re.sub(r"[^A-Za-z0-9_-]", lambda found: f"-{ord(found[0]):x}-", name)
