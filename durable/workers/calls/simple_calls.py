"""Runs a *simple* call: a lone awaited call of a method that is not async and takes no `ctx`.

Such a method can only change the state and return a value, so it needs none of what a `HandlerCall` prepares. If it fails, or
its commit is large, a `HandlerCall` concludes it. The rules of ``handler_call`` and ``method_runner`` apply unchanged.
"""

from collections.abc import Sequence
from contextlib import suppress

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.ids import has_epochs, is_handler_id
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.sequencing.restricted_calls import has_only_key_use
from trilogue.client.calls import tracer
from trilogue.commits.calls.call_messages import CALL, unpack_call
from trilogue.durable.replay.call_values import ValueWrite
from trilogue.durable.states import StateCodec
from trilogue.durable.workers.calls.call_table import CallHost
from trilogue.durable.workers.calls.handler_call import HandlerCall
from trilogue.durable.workers.calls.handler_tasks import isolate_arithmetic
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult
from trilogue.values.collections.base import is_unreadable_item
from trilogue.values.collections.references import State
from trilogue.values.large.size_bounds import FarTooLarge, result_too_large


def run_if_simple(effect: CallHandlerEffect, host: CallHost) -> CallResult | None:
    """Return the call's result, or None if it is not simple or this code cannot read it. It needs its own context variables."""
    handled, commit, runs = effect.handled, effect.commit, effect.runs
    runner = handled.handler.runner
    if runner is None or len(runs) != 1 or commit.timers or tracer.spans is not None:
        return None
    if commit.steps or commit.claim or commit.parked or commit.signals or handled.tries:  # It may have begun before.
        return None
    seq, sender_id, _, bodies, _, headers, _, _ = runs[0]
    may_be_restricted = (headers and not has_only_key_use(headers[0])) or has_epochs(sender_id)
    if len(bodies) > 1 or may_be_restricted or seq != commit.cursor + 1:
        return None
    call = unpack_call(bodies[0])
    if call is None or call.kind != CALL or (method := runner.simple_methods.get(call.method)) is None:
        return None
    values: Sequence[ValueWrite] = ()
    codec = StateCodec(handled.handler.state, is_strict=True, splits=True, bytes_max=host.limits.state_bytes_max)
    arguments = None
    try:
        isolate_arithmetic()
        actor = codec.load(commit.state if effect.state is None else effect.state)
        arguments = method.decode(call.arguments, call.is_json)
        try:
            outcome = runner.run_simple(actor, method, call, arguments)
        except FarTooLarge as large:
            raise result_too_large(handled.session, seq, large.size_bytes) from None
        results = {seq: outcome}
        try:
            state, _ = codec.save(actor, is_last=True)
        except FarTooLarge as large:
            raise host.new_call(effect).plain_fields_too_large(large.size_bytes) from None
        if type(state) is not bytes or 2 * (len(state) + len(outcome)) > host.limits.commit_bytes_max:
            values = _fit(host.new_call(effect), state, results)
    except InvariantBroken:
        raise
    except BaseException as error:
        if arguments is None or (is_unreadable_item(error) and is_handler_id(sender_id)):
            return None  # The general path decides whether the call waits for other code.
        failed = host.new_call(effect)
        failed.is_answered = True
        return failed.result_of_failure(error)
    return CallResult(seq, state, commit.timers, commit.steps, "", (), results, values=values)


def _fit(call: HandlerCall, state: State, results: dict[int, bytes]) -> Sequence[ValueWrite]:
    """Make the results fit into a commit with this state, and return the values that they then refer to."""
    call.results = results
    call.sends_bytes = sum(map(len, results.values()))
    with suppress(MessageTooLarge):
        call.check_size(state, call.sends_bytes)
        return ()
    call.make_room(state)
    return call.large_values().take_writes(results, ())
