"""`trilogue up`, `dev`, `gateway` and `down`."""

import contextlib
import logging
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from trilogue.actors.printable import escape_record
from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.actors.protocol.limits import WORKERS_MAX
from trilogue.cli.commands.options import Address, Commands, Data, Json, flag, named_path, option, seconds_option
from trilogue.cli.commands.output import end_with, print_lines, step_progress
from trilogue.client.paths import absolute_data_path
from trilogue.cluster.config.settings import Settings, option_text, settings_among
from trilogue.cluster.file_owners import refuse_root
from trilogue.cluster.files import data_run_file, read_record
from trilogue.cluster.running.locate import LocatedSystem, locate
from trilogue.cluster.terminal import reporting_interruption, run, shell_command_line, warn, write_lines

if TYPE_CHECKING:
    from trilogue.cli.operations.remembered_apps import AppChanges, AppRequest
    from trilogue.cli.operations.up_down import UpResult
    from trilogue.gateway.serving.standalone import GatewayOptions

app = Commands()

Partitions = Annotated[
    int | None,
    option(
        "N", "Number of partitions; can grow by a whole factor. Default: one per machine, or per four cores if that is more."
    ),
]
Copies = Annotated[int | None, option("N", "Number of stores that hold each message. Default: 3.")]
Stores = Annotated[
    int | None,
    option("N", "Number of stores; can only grow. Default: copies + 1; on 3 or more nodes, enough to lose any one node."),
]
StoreUrls = Annotated[
    list[str] | None,
    option("URL", "A store's location: file://DIR, redis://HOST:PORT/DB or rediss://…. Repeat per store; replaces --stores."),
]
SpareSessions = Annotated[
    int | None, option("N", "Spare SessionActors. Default: 1; on a cluster, enough to replace those of any node.")
]
MinCopies = Annotated[int | None, option("N", "Fewest copies to continue with while stores are missing. Default: --copies.")]
KeepForText = Annotated[
    str | None,
    option("TIME", "Delete messages older than TIME (30d, 2w, 1.5h, 90m). Stays in force until changed or `forever`."),
]
KeepBytesText = Annotated[
    str | None,
    option(
        "SIZE",
        "Delete a partition's oldest messages when it exceeds SIZE (50GiB, 50G, 500MB); `all` removes the limit. With "
        "--keep-for, whichever limit is reached first applies.",
    ),
]
KeepRules = Annotated[
    list[str] | None,
    option(
        "PATTERN=WHAT",
        "Keep matching sessions for a time ('chat-*=1y'), `forever`, or by count (`last:100`, `1h+last:100`); repeatable. "
        "The first match wins, and overrides --keep-for and --keep-bytes. Other rules stay; PATTERN=none removes one.",
    ),
]
ExpireRestored = Annotated[
    bool, flag("At the first start of restored data, let retention delete what has become too old.", "--expire-restored")
]
Listen = Annotated[
    str | None,
    option(
        "HOST:PORT",
        "The system's host (0.0.0.0 allows remote clients) and first port (0: any). Default: 127.0.0.1:0; on a cluster, "
        "each machine's own address.",
    ),
]
RayAddress = Annotated[
    str | None, option("ADDR", "Join this Ray cluster (HOST:PORT of its head, or auto) instead of starting one.")
]
Move = Annotated[
    bool, flag("Move the running system to the Ray at --ray-address, machine by machine. Repeat it to continue.", "--move")
]
DataMoved = Annotated[
    bool, flag("The data directory is a copy that replaces its original, and takes over the original's stores.", "--data-moved")
]
SystemName = Annotated[str | None, option("NAME", "System name; needed for a second system on the same Ray cluster.")]
NodeFilters = Annotated[
    list[str] | None,
    option("WHAT", "Use only Ray nodes with this label (KEY=VALUE) or resource (NAME); repeatable. `any` uses all nodes."),
]
Cpus = Annotated[float | None, option("N", "CPUs that Ray reserves for each store and SessionActor. Default: 0.")]
MemoryText = Annotated[str | None, option("SIZE", "Memory that Ray reserves per store and SessionActor. Default: 1MiB.")]
TlsDirectory = Annotated[
    str | None,
    option(
        "on|off|DIR", "`on` encrypts traffic beyond loopback, and is the default for new data. DIR holds your certificates."
    ),
]
Mutual = Annotated[bool | None, flag("Require client certificates (mutual TLS).", "--mutual/--no-mutual")]
HttpAddress = Annotated[
    str | None, option("[HOST:]PORT", "Serve HTTP and the chat page on this machine, until `down` or `--http off`.")
]
Apps = Annotated[
    list[str] | None,
    option("MODULE:APP", "Deploy this App, and start it with each later `up`; repeatable. `none` forgets all apps.", "--app"),
]
ForgottenApps = Annotated[
    list[str] | None, option("APP", "No longer start this app, given as MODULE:APP or by its name; repeatable.")
]
AppWorkers = Annotated[
    int | None, option("N", "Workers of each --app. Default: its previous number, or 1.", min=1, max=WORKERS_MAX)
]
AllowTmpfs = Annotated[bool, flag("Allow a data directory in RAM, which a power cut erases.", "--allow-tmpfs")]
StartTimeout = Annotated[
    float, seconds_option("Time limit for starting the system, and for starting each app, such as 90 (seconds) or 5m.", least=1)
]

Keys = Annotated[
    list[Path] | None,
    option("FILE", "Secret, PEM or JWKS file that verifies JWTs; repeatable. Default: the system's key.", parser=named_path),
]
Origins = Annotated[list[str] | None, option("URL", "Allow web pages from this origin to use the gateway (CORS); repeatable.")]
Certificate = Annotated[
    Path | None,
    option(
        "FILE",
        "Serve HTTPS with this PEM certificate chain. Required beyond loopback; `off` serves plain HTTP.",
        parser=named_path,
    ),
]
CertificateKey = Annotated[
    Path | None, option("FILE", "The certificate's PEM private key. Default: in the certificate's file.", parser=named_path)
]
Audiences = Annotated[list[str] | None, option("AUD", "Accept only tokens for this audience (`aud`); repeatable.")]
Issuers = Annotated[list[str] | None, option("ISS", "Accept only tokens from this issuer (`iss`); repeatable.")]
Leeway = Annotated[
    float | None, seconds_option("Allowed clock skew of a token's issuer. Default: 60 s for `nbf`, 0 for `exp`.")
]


@app.command(
    help="""Start the system, wait until every partition accepts messages, and leave it running.

    If it is already running, apply the options to it and wait. Exit code 1: a partition is not ready within --timeout.
    """
)
def up(
    partitions: Partitions = None,
    copies: Copies = None,
    stores: Stores = None,
    store: StoreUrls = None,
    spare_sessions: SpareSessions = None,
    min_copies: MinCopies = None,
    keep_for: KeepForText = None,
    keep_bytes: KeepBytesText = None,
    keep: KeepRules = None,
    expire_restored: ExpireRestored = False,
    data: Data = None,
    listen: Listen = None,
    ray_address: RayAddress = None,
    name: SystemName = None,
    on: NodeFilters = None,
    cpus: Cpus = None,
    memory: MemoryText = None,
    tls: TlsDirectory = None,
    mutual: Mutual = None,
    http: HttpAddress = None,
    http_key: Keys = None,
    http_origin: Origins = None,
    http_audience: Audiences = None,
    http_issuer: Issuers = None,
    http_leeway: Leeway = None,
    http_certificate: Certificate = None,
    http_certificate_key: CertificateKey = None,
    allow_tmpfs: AllowTmpfs = False,
    timeout: StartTimeout = 90.0,
    json: Json = False,
    targets: Apps = None,
    workers: AppWorkers = None,
    move: Move = False,
    data_moved: DataMoved = False,
    forget_app: ForgottenApps = None,
) -> None:
    from trilogue.cli.operations import gateway_launcher, project_records, remembered_apps

    if store and stores not in (None, len(store)):
        raise UsageError(f"--stores {stores} and {counted(len(store), '--store option')} disagree: omit --stores")
    apps = remembered_apps.parse_apps(targets, workers, forget_app)
    options = gateway_launcher.parse_up_http_options(
        http, http_key, http_origin, http_audience, http_issuer, http_leeway, http_certificate, http_certificate_key
    )
    data = data if data is not None or name else project_records.default_data_of_up()
    settings = settings_among(locals(), stores=store or stores, keep=keep or None)
    result, changes = _start(settings, ray_address, apps, bool(http), options, timeout, move=move)
    links = gateway_launcher.sign_in_lines(result.http, options, result.run.token()) if options and not json else []
    end_with(result.report | changes.report, json, lambda _: _print_started(result, changes, links))


def _start(
    settings: Settings,
    ray_address: str | None,
    apps: AppRequest,
    replaces_gateway: bool,
    options: GatewayOptions | None,
    timeout: float,
    *,
    move: bool,
) -> tuple[UpResult, AppChanges]:
    """Start, change or move the system, then its gateway and its apps. Without `options`, no gateway replaces the old one."""
    from trilogue.cli.operations import gateway_launcher, ray_move, remembered_apps, up_down

    refuse_root(settings.data)
    state_left = partial(_state_left, settings.data, move)
    with (
        reporting_interruption("moving the system" if move else "starting the system", state_left),
        step_progress() as progress,
    ):
        if apps.deployed:
            remembered_apps.check_deployable(settings.data)
        moved = ray_move.move_actors_and_gateways(settings, ray_address, apps, timeout, progress) if move else None
        result = up_down.up(settings, ray_address, timeout, progress)
        with up_down.reporting_applied_changes(result):
            if replaces_gateway:
                if options is not None and (dropped := gateway_launcher.dropped_options(result.run.data, options)):
                    text = f"--http replaces all options of the gateway, which now runs without its former {', '.join(dropped)}"
                    warn(text)
                result = result._replace(http=gateway_launcher.replace_gateway_actor(result.run, options))
            has_workers = result.was_running and moved is None
            changes = remembered_apps.start_apps(result.run, apps, progress, was_running=has_workers, timeout_s=timeout)
            if moved is not None:
                result = result._replace(changed=result.changed | ray_move.finish(moved, timeout, progress))
    _warn_of(result, is_on_new_ray=ray_address is not None and not has_workers)
    return result, changes


def _state_left(data: Path, is_moving: bool) -> str:
    if is_moving:
        return "it keeps running: repeat the command to continue the move"
    if (record := read_record(data)) is not None and record.layouts.is_copying:
        abandon = shell_command_line("up", "--data", data, "--partitions", str(record.partitions))
        return f"partitions are still being added in the background: `{abandon}` abandons that"
    if data_run_file(data).exists():
        return f"it is at least partly running: `{shell_command_line('down', '--data', data)}` stops it"
    return f"nothing is running, and the data is kept in {data}"


def _warn_of(result: UpResult, *, is_on_new_ray: bool) -> None:
    if result.warning:
        warn(result.warning)
    if is_on_new_ray:
        from trilogue.cluster.health.doctor import examine_ray

        for lack in run(examine_ray(LocatedSystem.of(result.run))):
            warn(lack)


def _print_started(result: UpResult, apps: AppChanges, links: list[str]) -> None:
    system = result.run
    data = ("--data", result.run.data)
    changes = result.changed.items()
    stores, sessions = (sum(name.startswith(prefix) for name in system.actors) for prefix in ("store-", "session-"))
    optional = []
    if system.tls:
        optional.append(f"  TLS      {system.tls}")
    if result.http:
        optional.append(f"  HTTP     {result.http}   (the chat page; the console is at {result.http}/console/)")
        optional += [f"           {line}" for line in links]
    if apps.started:
        optional.append(f"  apps     {', '.join(app.target for app in apps.started)}")
    if result.other_rules:
        optional.append(f"  kept     {result.other_rules}   (PATTERN=none removes a rule)")
    if apps.kept:
        optional.append(f"  kept     {', '.join(app.target for app in apps.kept)}   (unchanged, and started with the system)")
    for one in apps.forgotten:
        stop = shell_command_line("handlers", "stop", *data, one.group or "NAME")
        optional.append(f"  forgot   {one.target}" + (f"   (`{stop}` stops its workers)" if result.was_running else ""))
    print_lines(
        f"trilogue {'is already running' if result.was_running else 'is up'}: "
        f"{counted(stores, 'store')}, {counted(sessions, 'SessionActor')}",
        *(f"  changed  {option_text(key, now)} (before: {option_text(key, was)})" for key, (was, now) in changes),
        f"  address  {next(iter(system.addresses), '')}   (token: {system.token_file})",
        *optional,
        f"  data     {system.data}",
        f"  logs     {system.logs}",
        "next:",
        f"  {shell_command_line('send', *data, 'room-42', 'hello there')}",
        f"  {shell_command_line('tail', *data, 'room-42')}",
        f"  {shell_command_line('status', *data)}",
        f"  {shell_command_line('down', *data)}",
    )
    if other := result.overshadowed:
        print_lines(f"the system in {other} is still running: see `{shell_command_line('status', '--data', other)}`")


@app.command(help="Run an App without Ray until Ctrl-C, and reload it when a file changes. New data gets one copy.")
def dev(
    target: Annotated[str, typer.Argument(metavar="MODULE:APP", help="bank:app is the App named `app` in bank.py.")],
    data: Data = None,
    http: Annotated[str | None, option("[HOST:]PORT", "Serve HTTP here, or `off`. Default: first free from 4437.")] = None,
    http_certificate: Certificate = None,
) -> None:
    from trilogue.cli.operations.development import develop
    from trilogue.cli.operations.gateway_launcher import is_installed, parse_gateway_options

    wants_http = is_installed() if http is None else http != "off"
    options = parse_gateway_options(http or "4437", None, None, certificate=http_certificate) if wants_http else None
    with contextlib.suppress(KeyboardInterrupt):
        develop(target, data, options, write_lines, is_port_fixed=http is not None)


@app.command(help="Serve sessions over HTTP (Durable Streams) and the chat page until Ctrl-C. Any number of gateways can run.")
def gateway(
    port: Annotated[int, option("N", "Port to listen on; 0 picks a free port.", min=0, max=65_535)] = 4437,
    listen: Annotated[str, option("HOST", "Host to listen on; 0.0.0.0 allows remote clients.")] = "127.0.0.1",
    key: Keys = None,
    origin: Origins = None,
    address: Address = None,
    data: Data = None,
    audience: Audiences = None,
    issuer: Issuers = None,
    leeway: Leeway = None,
    certificate: Certificate = None,
    certificate_key: CertificateKey = None,
    before_write: Annotated[str | None, option("MODULE:FUNCTION", "Check, refuse or rewrite what members write.")] = None,
) -> None:
    import uvloop

    from trilogue.cli.operations.gateway_launcher import load_check, parse_gateway_options, sign_in_lines

    options = parse_gateway_options(f"{listen}:{port}", key, origin, audience, issuer, leeway, certificate, certificate_key)
    check = None if before_write is None else load_check(before_write)
    system = locate(address, data)
    from trilogue.gateway.serving.standalone import serve  # The `http` extra was checked during option parsing.

    handler = logging.StreamHandler()
    handler.addFilter(escape_record)  # The errors of uvicorn and asyncio may quote a request too.
    logging.basicConfig(format="%(asctime)s %(message)s", handlers=[handler])

    def announce(url: str) -> None:
        write_lines(f"the gateway and its chat page are at {url}", *sign_in_lines(url, options, system.token))

    with contextlib.suppress(KeyboardInterrupt):
        run(serve(system, options, announce, check), uvloop.run)


@app.command(help="Stop the system that `up` started. The data is kept. Exit code 0: nothing is running any more.")
def down(address: Address = None, data: Data = None, json: Json = False) -> None:
    from trilogue.cli.operations import up_down

    state = "parts may still be running: repeat the command"
    with reporting_interruption("stopping the system", state), step_progress() as progress:
        stopped = up_down.down(address, data, progress)
    if stopped is None:
        if data is not None and not json and not absolute_data_path(data).exists():
            warn(f"{data} does not exist: check --data")
        end_with({"ended": False, "data": None}, json, "nothing was running")
    end_with({"ended": True, "data": stopped.data}, json, f"stopped; the data is kept in {stopped.data}")
