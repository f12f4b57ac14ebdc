"""The virtual clock does not advance while any thread has work, however the threads interleave."""

import math
import threading
from types import SimpleNamespace

from virtual_time import Clock


def test_the_clock_does_not_jump_if_a_thread_wakes_another_and_then_waits_while_the_clock_checks_them():
    clock = Clock()
    began_s = clock.now
    sleeper_waits, waker_waits, is_over = (threading.Event() for _ in range(3))
    work = threading.Lock()
    work.acquire()

    def look_until_over(has_begun):
        has_begun.set()
        is_over.wait()
        return ["the end"]

    def is_woken_just_after_the_check():
        work.release()
        waker_waits.wait()
        return False

    def sleeper():
        selector = SimpleNamespace(look=lambda _: look_until_over(sleeper_waits), has_news=is_woken_just_after_the_check)
        clock.wait(selector, math.inf)

    def waker():
        work.acquire()  # The clock counts a plain lock as work.
        clock.wait(SimpleNamespace(look=lambda _: look_until_over(waker_waits), has_news=lambda: False), math.inf)

    threads = [threading.Thread(target=sleeper), threading.Thread(target=waker)]
    for thread in threads:
        thread.start()
    sleeper_waits.wait()
    try:
        clock.wait(SimpleNamespace(look=lambda timeout_s: ["later"] if timeout_s else [], has_news=lambda: False), 600)
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
    assert waker_waits.is_set()
    assert clock.now == began_s
