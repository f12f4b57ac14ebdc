"""The stored form of the HTTP requests, responses and headers that an exception holds, and of its validation errors.

It has what a program needs to decide on a retry, and no credentials: no header of a request, only the listed headers of a
response, and neither the user nor the query of a URL. An object is rebuilt only if its library is loaded.

The lines of a pydantic `ValidationError` omit their inputs, which may be large or secret.
"""

import io
import re
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

BODY_BYTES_MAX: Final = 4_096
HEADERS_MAX: Final = 16
HEADER_CHARACTERS_MAX: Final = 128
URL_CHARACTERS_MAX: Final = 512
_KEPT_HEADERS: Final = re.compile(r"(?i)retry-after.*|x-should-retry|.*rate-?limit.*|.*request-?id|content-type|date")
type _Pairs = list[tuple[str, str]]
LINES_MAX: Final = 32
LINE_PART_CHARACTERS_MAX: Final = 200
_PLACE_PARTS_MAX: Final = 16


def describe_http(value: object) -> list[Any] | None:
    """Return ``[kind, *data]``, or None if this is no HTTP object."""
    kind = _kind_of(value)
    return None if kind is None else [kind, *_FORMS[kind].describe(value)]


def rebuild_http(kind: str, *data: Any) -> Any:
    """Reverse `describe_http`. Raises `KeyError` if the kind is unknown, or its library is not loaded."""
    return _FORMS[kind].rebuild(sys.modules[kind.partition(".")[0]], *data)


def without_credentials(value: Any) -> Any:
    """Return what may be stored of an exception's argument. The text of an HTTP object may show all its headers."""
    return type(value).__name__ if _kind_of(value) else without_connections(value)


def without_connections(value: Any) -> Any:
    """Empty aiohttp's history of redirects, and remove the proxy from its description of a connection."""
    if type(value) is tuple and value and _name_of(type(value[0])) == "aiohttp.ClientResponse":
        return ()
    if _name_of(type(value)) == "aiohttp.ConnectionKey" and hasattr(value, "_replace"):
        return value._replace(proxy=None, proxy_auth=None)
    return value


def add_empty_body(error: BaseException) -> None:
    """If this is urllib's `HTTPError`, which is also a file, give it the attributes to which its base classes delegate."""
    if isinstance(error, getattr(sys.modules.get("urllib.error"), "HTTPError", ())):
        vars(error).update(dict.fromkeys(("fp", "file", "_closer"), io.BytesIO()), hdrs=_message(None, []))


def _name_of(cls: type) -> str:
    return f"{str(cls.__module__).partition('.')[0]}.{cls.__name__}"


def _kind_of(value: object) -> str | None:
    return next((name for name in map(_name_of, type(value).__mro__) if name in _FORMS), None)


def _url(url: object) -> str:
    return re.sub(r"(?<=//)[^/?#]*@|[?#].*", "", str(url or ""))[:URL_CHARACTERS_MAX]


def _headers(headers: Any) -> list[_Pairs]:
    pairs = [(str(name), str(value)) for name, value in headers.items() if _KEPT_HEADERS.fullmatch(name)]
    pairs = [one for one in pairs if len(line := "".join(one)) <= HEADER_CHARACTERS_MAX and line.isascii()]
    return [sorted(pairs, key=lambda one: "retry" not in one[0].lower())[:HEADERS_MAX]]


def _request(request: Any) -> list[Any]:
    return [request.method, _url(request.url)]


def _response(response: Any) -> list[Any]:
    """Describe a response of httpx or requests. Their properties would read a streamed body, or raise."""
    held = vars(response)
    request, body = held.get("_request") or held.get("request"), held.get("_content") or b""
    reason = str(held.get("reason") or "")[:HEADER_CHARACTERS_MAX]
    return [response.status_code, reason, *_headers(response.headers), body[:BODY_BYTES_MAX], request and _request(request)]


def _httpx_response(httpx: Any, status: int, _: str, headers: _Pairs, body: bytes, request: list[str] | None) -> Any:
    return httpx.Response(status, headers=headers, content=body, request=request and httpx.Request(*request))


def _requests_request(requests: Any, method: str, url: str) -> Any:
    request = requests.PreparedRequest()
    vars(request).update(method=method, url=url, headers=requests.structures.CaseInsensitiveDict())
    return request


def _requests_response(requests: Any, status: int, reason: str, headers: _Pairs, body: bytes, request: list[str] | None) -> Any:
    response = requests.Response()
    response.headers.update(headers)
    encoding = requests.utils.get_encoding_from_headers(response.headers)
    vars(response).update(status_code=status, reason=reason, encoding=encoding, _content=body, _content_consumed=True)
    if request:
        response.request = _requests_request(requests, *request)
        response.url = response.request.url
    return response


def _aiohttp_request(aiohttp: Any, method: str, url: str) -> Any:
    parsed = sys.modules["yarl"].URL(url)
    return aiohttp.RequestInfo(parsed, method, _multidict(sys.modules["multidict"], []), parsed)


def _multidict(multidict: Any, headers: _Pairs) -> Any:
    return multidict.CIMultiDictProxy(multidict.CIMultiDict(headers))


def _message(_: Any, headers: _Pairs) -> Any:
    from http.client import HTTPMessage  # This module is slow to load.

    message = HTTPMessage()
    for name, value in headers:
        message[name] = value
    return message


class _Form(NamedTuple):
    describe: Callable[[Any], list[Any]]
    rebuild: Callable[..., Any]  # It gets the library's package, and the items of the description.


_HTTPX: Final = {
    "Request": _Form(_request, lambda httpx, method, url: httpx.Request(method, url)),
    "Response": _Form(_response, _httpx_response),
    "Headers": _Form(_headers, lambda httpx, headers: httpx.Headers(headers)),
}
_FORMS: Final = {
    **{f"{package}.{name}": form for package in ("httpx", "httpx2") for name, form in _HTTPX.items()},  # openai uses both.
    "requests.PreparedRequest": _Form(_request, _requests_request),
    "requests.Response": _Form(_response, _requests_response),
    "aiohttp.RequestInfo": _Form(_request, _aiohttp_request),
    "multidict.CIMultiDict": _Form(_headers, _multidict),
    "multidict.CIMultiDictProxy": _Form(_headers, _multidict),
    "email.Message": _Form(_headers, _message),
}


def describe_lines(error: BaseException) -> list[Any] | None:
    """Return ``[title, [[type, place, message] …]]``, or None for any other error."""
    if not isinstance(error, getattr(sys.modules.get("pydantic_core"), "ValidationError", ())):
        return None
    invalid: Any = error
    lines = invalid.errors(include_url=False, include_context=False, include_input=False)[:LINES_MAX]
    errors = [[_cut(one["type"]), [*map(_cut, one["loc"][:_PLACE_PARTS_MAX])], _cut(one["msg"])] for one in lines]
    return [_cut(invalid.title), errors]


def with_lines(cls: Any, title: str, lines: list[list[Any]]) -> Any:
    """Create a `ValidationError` of this class from what `describe_lines` has returned."""
    custom = sys.modules["pydantic_core"].PydanticCustomError
    errors = [{"type": custom(kind, text), "loc": (*at,), "input": None} for kind, at, text in lines]
    return cls.from_exception_data(title, errors)


def _cut(part: str | int) -> str | int:
    return part[:LINE_PART_CHARACTERS_MAX] if isinstance(part, str) else part
