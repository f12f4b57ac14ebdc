"""The sentences in which `trilogue status` describes a system's placement and retention."""

from collections.abc import Mapping
from types import MappingProxyType

from trilogue.actors.journal.media.redis_address import parse_redis_url
from trilogue.actors.protocol.errors import counted
from trilogue.actors.protocol.retention_policy import RetentionPolicy, RetentionRule
from trilogue.cluster.config.quantities import bytes_text, time_text
from trilogue.cluster.config.settings import COPIES_DEFAULT, LOOPBACK
from trilogue.cluster.terminal import shell_command_line


def protection(hosts: Mapping[str, str], copies: int, servers: Mapping[str, str] = MappingProxyType({})) -> str:
    """Describe in one line which failures the data survives. `servers` maps each Redis store to its server's URL."""
    addresses = {name: parse_redis_url(url) for name, url in servers.items()}
    # A Redis server on loopback runs on the same machine as its store.
    data_hosts = {**hosts, **{name: server.host for name, server in addresses.items() if server.host not in LOOPBACK}}
    text = _protection(data_hosts, copies)
    if servers:
        text += f"; {', '.join(f'{name} is on {url}' for name, url in sorted(servers.items()))}"
    shared = len({(server.host, server.port) for server in addresses.values()}) < len(servers)
    return text + (": they share a server, which is lost as one" if shared else "")


def _protection(hosts: Mapping[str, str], copies: int) -> str:
    machines = min(copies, len(set(hosts.values())))
    if copies == 1:
        return "one copy only: a lost disk loses messages"
    where = f"{copies} copies on {counted(machines, 'machine')}"
    if machines == copies > 2:
        return f"{where}: {copies - 1} lost disks or machines lose nothing"
    if machines > 1:
        return f"{where}: a lost disk or machine loses nothing"
    return f"{where}: a crashed process loses nothing; a lost disk or machine can lose messages"


def one_copy_in_words(data: str | None) -> tuple[str, str]:
    """Return a warning about data that has one copy, and the advice that goes with it."""
    command = shell_command_line("up", *(("--data", data) if data else ()), "--copies", str(COPIES_DEFAULT))
    return "there is only one copy of each message, so a lost disk loses messages", f"`{command}` adds copies"


def describe_retention(seconds: int, size: int) -> str:
    parts = []
    if seconds:
        parts.append(f"messages older than {time_text(seconds)}")
    if size:
        parts.append(f"the oldest of more than {bytes_text(size)} in a partition")
    return f"deletes {' and '.join(parts)}" if parts else "keeps everything"


def describe_policy(policy: RetentionPolicy) -> list[str]:
    """Describe the retention settings: one line for each rule, and one for the sessions that no rule matches."""
    others = describe_retention(policy.keep_s, policy.keep_bytes)
    lines = [f"{rule.pattern}: {_describe_rule(rule)}" for rule in policy.rules]
    if policy.rules and policy.rules[-1].pattern == "*":
        return lines
    return [*lines, f"other sessions: {others}" if lines else others]


def _describe_rule(rule: RetentionRule) -> str:
    last = f"the last {counted(rule.last, 'message')}"
    if rule.keep_s:
        exception = f", except {last} of that age" if rule.last else ""
        return f"deletes messages older than {time_text(rule.keep_s)}{exception}"
    return f"keeps {last} of each session" if rule.last else "keeps everything"
