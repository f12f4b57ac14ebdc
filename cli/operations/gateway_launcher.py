"""Validates a gateway's options, and starts it as a Ray actor on this machine for `trilogue up --http`.

It also makes the link with which a user signs in, without leaving a token in a log that others can read. The gateway's modules
need the `http` extra, so they are imported only after `check_installed`.
"""

import contextlib
import html
import os
import stat
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from trilogue.actors.protocol.errors import DirectoryUnusable, LaunchError, UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cli.operations.user_code import import_module_of
from trilogue.client import extras, paths
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.config.settings import LOOPBACK, split_listen
from trilogue.cluster.files import GATEWAYS, ClusterRecord, RunFile, make_directory, read_record, write_whole
from trilogue.cluster.running.locate import wait_for

if TYPE_CHECKING:
    from trilogue.gateway.serving.standalone import GatewayOptions
    from trilogue.gateway.sessions.checks import Check

FIRST_PROCESS_OUTPUT: Final = "/proc/1/fd/1"


def sign_in_lines(url: str, options: GatewayOptions, system_token: str) -> list[str]:
    """Return the lines for standard output that say how to sign in. A gateway with key files has none."""
    from trilogue.gateway.auth.owner import COMMAND, sign_in_link

    if options.keys:
        return []
    link = sign_in_link(url, system_token)
    shown = "" if _is_container_log() else link if _is_output_private() else _redirect_to(link)
    return [f"to sign in to the chat page and the console, open {shown or f'{url}/#token=$({COMMAND})'}"]


def _is_container_log() -> bool:
    """A container's log is the output of its first process. Its readers cannot open a file inside the container either."""
    try:
        return os.path.samestat(os.fstat(sys.stdout.fileno()), os.stat(FIRST_PROCESS_OUTPUT))
    except OSError, ValueError:
        return False


def _is_output_private() -> bool:
    """Return whether the output is a terminal, a pipe or a private file. systemd's journal is a socket."""
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except OSError, ValueError:
        return False
    return sys.stdout.isatty() or stat.S_ISFIFO(mode) or (stat.S_ISREG(mode) and not mode & 0o077)


def _redirect_to(link: str) -> str:
    """Write a private page that leads to the link, and return its URL. Return "" if the user has no place for it."""
    if (state := paths.users_directory("XDG_STATE_HOME", ".local/state")) is not None:
        page, target = state / "sign-in" / f"{urlsplit(link).port}.html", html.escape(link)
        content = f'<!doctype html><meta http-equiv="refresh" content="0;url={target}"><a href="{target}">Sign in</a>\n'
        with contextlib.suppress(DirectoryUnusable):
            make_directory(page.parent)
            write_whole(page, content.encode())
            return page.as_uri()
    return ""


UP_FLAGS: Final = {
    "keys": "--http-key",
    "origins": "--http-origin",
    "audiences": "--http-audience",
    "issuers": "--http-issuer",
    "leeway_s": "--http-leeway",
    "certificate": "--http-certificate",
}
"""The option of `up` for each optional field of `GatewayOptions`."""


def is_installed() -> bool:
    return all(map(find_spec, ("uvicorn", "httptools", "jwt")))


def check_installed() -> None:
    if not is_installed():
        raise UsageError(f"the gateway needs more packages: {extras.install_advice('http')}")


def parse_gateway_options(
    listen: str,
    keys: list[Path] | None,
    origins: list[str] | None,
    audiences: list[str] | None = None,
    issuers: list[str] | None = None,
    leeway_s: float | None = None,
    certificate: Path | None = None,
    certificate_key: Path | None = None,
) -> GatewayOptions:
    """Validate and return a gateway's options. `listen` is PORT or HOST:PORT. Raises `UsageError`."""
    check_installed()
    from trilogue.gateway.auth.authentication import TokenPolicy
    from trilogue.gateway.auth.signing_keys import read_key
    from trilogue.gateway.serving.https import Certificate
    from trilogue.gateway.serving.standalone import GatewayOptions

    host, port = split_listen(listen if ":" in listen else f"{LOOPBACK[0]}:{listen}", "the gateway's address")
    for key in keys or ():
        read_key(key)
    policy = TokenPolicy(audiences or (), issuers or (), leeway_s)
    policy.check(bool(keys))
    options = GatewayOptions(host, port, [str(key.absolute()) for key in keys or ()], origins or [], *policy)
    if certificate is None and host not in LOOPBACK:
        raise UsageError(
            f"on {host}, tokens and messages would cross the network unencrypted: pass `--certificate FILE`, or "
            "`--certificate off` if a proxy or the network encrypts them (with `up`: --http-certificate)"
        )
    if certificate is None or certificate == Path("off"):
        if certificate_key is not None:
            raise UsageError(
                "a certificate's key needs its certificate: also pass --certificate, or --http-certificate to `up`"
            )
        return options
    chain, chain_key = str(certificate.absolute()), str((certificate_key or certificate).absolute())
    Certificate(chain, chain_key)
    return options._replace(certificate=chain, certificate_key=chain_key)


def load_check(target: str) -> Check:
    """Import the function of `--before-write`. Raises `UsageError` or `LaunchError`."""
    sys.path.insert(0, os.getcwd())
    module = import_module_of(target, "MODULE:FUNCTION")
    check: Check | None = getattr(module, name := target.partition(":")[2], None)
    if not callable(check):
        raise UsageError(f"{module.__name__} has no function named {name!r}: write --before-write MODULE:FUNCTION")
    return check


def parse_up_http_options(
    http: str | None,
    keys: list[Path] | None,
    origins: list[str] | None,
    audiences: list[str] | None,
    issuers: list[str] | None,
    leeway_s: float | None,
    certificate: Path | None = None,
    certificate_key: Path | None = None,
) -> GatewayOptions | None:
    """Validate the `--http` options of `trilogue up`. Return None if they request no gateway. Raises `UsageError`."""
    if not http and (keys or origins):
        raise UsageError("--http-key and --http-origin configure a gateway: also pass --http PORT")
    if not http and (audiences or issuers or leeway_s is not None):
        raise UsageError("--http-audience, --http-issuer and --http-leeway configure a gateway: also pass --http PORT")
    if not http and (certificate or certificate_key):
        raise UsageError("--http-certificate and --http-certificate-key configure a gateway: also pass --http PORT")
    if not http or http == "off":
        return None
    return parse_gateway_options(http, keys, origins, audiences, issuers, leeway_s, certificate, certificate_key)


def dropped_options(data: str, options: GatewayOptions) -> list[str]:
    """Return the options of `up` that this machine's running gateway has, and that `options` omit.

    Raises `UsageError` if the new gateway would accept tokens of other audiences or issuers.
    """
    from trilogue.cluster.on_ray.former_processes import noted_gateway

    if (running := noted_gateway(data)) is None or not running.is_listening():
        return []
    before, now = running.options or {}, options._asdict()
    dropped = [flag for field, flag in UP_FLAGS.items() if _is_given(before.get(field)) and not _is_given(now[field])]
    if options.keys and (checks := [flag for flag in dropped if flag in (UP_FLAGS["audiences"], UP_FLAGS["issuers"])]):
        raise UsageError(
            f"the running gateway was not replaced, because it would accept more tokens without its {' and '.join(checks)}: "
            "repeat its options, or first stop it with `--http off`"
        )
    return dropped


def _is_given(value: object) -> bool:
    return bool(value) or value == 0


def replace_gateway_actor(run: RunFile, options: GatewayOptions | None) -> str:
    """Return the URL of this machine's new gateway. Without `options`, only stop the old one. Raises `LaunchError`."""
    from trilogue.cluster.machines import living_nodes
    from trilogue.cluster.on_ray.head import head_environment, join
    from trilogue.cluster.ray_support.node_tasks import wait_until_installed

    if not run.ray.address:
        raise LaunchError("--http needs Ray, and this system runs inside a program: start `trilogue gateway` instead")
    if "ray" not in sys.modules or not sys.modules["ray"].is_initialized():  # Nothing may import Ray before `join`.
        join(run.ray.address, head_environment(Path(run.ray.token_file)) if run.ray.token_file else None)
    import ray

    record, node = read_record(Path(run.data)), ray.get_runtime_context().get_node_id()
    assert record is not None
    wait_until_installed([one for one in living_nodes() if one.node_id == node])
    [machine] = (one["NodeManagerAddress"] for one in call_ray(ray.nodes) if one["NodeID"] == node)
    with contextlib.suppress(ValueError):
        ray.kill(ray.get_actor(GATEWAYS + machine, record.namespace), no_restart=True)
        wait_for(lambda: options is None or _is_free(options), DEFAULT_LIMITS.ray_restart_ms)
    if options is None:
        return ""
    return url_of(create_gateway_actor(record, run.data, machine, options._replace(port=_free_port(options))))


def create_gateway_actor(record: ClusterRecord, data: str, machine: str, options: GatewayOptions) -> Any:
    """Create the machine's gateway on the connected Ray unless it exists, and return its handle."""
    import ray

    from trilogue.cluster.control.ray_deployment import ACTOR_OPTIONS
    from trilogue.gateway.serving.ray_actor import Gateway

    # A node gets a new id at each start. With the resource of its address, Ray restarts the actor when the machine returns.
    placed = {"name": GATEWAYS + machine, "namespace": record.namespace, "resources": {f"node:{machine}": 0.001}}
    remote: Any = ray.remote(num_cpus=0)(Gateway)
    return remote.options(**ACTOR_OPTIONS | placed).remote(record.label, data, *options)


def url_of(actor: Any) -> str:
    """Wait until the gateway serves, and return its URL. If it does not, kill it and raise `LaunchError`."""
    import ray

    try:
        url: Any = ray.get(actor.ready.remote(), timeout=DEFAULT_LIMITS.ray_notice_ms / 1000)
    except ray.exceptions.RayError:
        ray.kill(actor, no_restart=True)
        raise LaunchError("the system is up, but its gateway does not start: run `trilogue gateway` to see why") from None
    return str(url)


def _free_port(options: GatewayOptions) -> int:
    from trilogue.gateway.serving.server import bind

    try:
        with bind(options.host, options.port) as listener:
            _, port, *_ = listener.getsockname()
            return int(port)
    except LaunchError as error:
        raise LaunchError(f"the system is up, but {error}") from None


def _is_free(options: GatewayOptions) -> bool:
    with contextlib.suppress(LaunchError):
        return bool(_free_port(options))
    return False
