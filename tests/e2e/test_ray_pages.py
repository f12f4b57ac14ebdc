"""Run the programs of the manual's pages for Ray users, unchanged."""

import re
import sys

import pytest

from manual import block_with

from .test_readme import Newcomer, new_user


def run(user: Newcomer, program: str) -> str:
    (user.folder / "program.py").write_text(program)
    return user.run(sys.executable, "program.py")


@pytest.mark.long
def test_the_ray_actor_answers(tmp_path_factory: pytest.TempPathFactory) -> None:
    assert "answer 1 to 'hello'\nanswer 2 to 'tea?'\n" in run(new_user(tmp_path_factory), block_with("Chat.options(name="))


@pytest.mark.long
def test_the_durable_actor_keeps_its_state_and_each_gpu_worker_loads_the_model_once(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    user, program = new_user(tmp_path_factory), block_with("./chats-data")
    loads = user.folder / "loads"
    record = f"    with open({str(loads)!r}, 'a') as file: print(os.getpid(), gpu, file=file)\n"
    recording = program.replace("    return lambda", f"{record}    return lambda")
    for text, first in ((program, 1), (recording, 3)):
        answers = re.findall(r"^(\w+) answer (\d) to '(.*)', from GPU [01]$", run(user, text), re.MULTILINE)
        questions = enumerate(["hello", "tea?"], first)
        assert answers == [(name, str(k), question) for k, question in questions for name in ("ann", "bob", "cy")]
    processes, gpus = zip(*map(str.split, loads.read_text().splitlines()), strict=True)
    assert len(processes) == len(set(processes)) == 4
    assert sorted(gpus) == ["0", "0", "1", "1"]


@pytest.mark.long
def test_the_dataset_is_counted_and_paired(tmp_path_factory: pytest.TempPathFactory) -> None:
    program = block_with("def conversation()")
    output = run(new_user(tmp_path_factory), program)
    for line in ("ann said 2", "bob said 2", "3 pairs, such as", "'reply': 'no, thanks'", "me, please\\nwith milk?"):
        assert line in output


@pytest.mark.long
def test_the_dataset_is_written_once(tmp_path_factory: pytest.TempPathFactory) -> None:
    program = block_with("./scores-data")
    printed = [line for line in run(new_user(tmp_path_factory), program).splitlines() if line.startswith(("{", "[b"))]
    assert printed == block_with("'already_present': 6", language="text").splitlines()


@pytest.mark.long
def test_tasks_on_the_programs_own_ray_pay_a_salary_once_on_the_system_of_up(tmp_path_factory: pytest.TempPathFactory) -> None:
    user = new_user(tmp_path_factory)
    account, task = block_with("def statement("), block_with("def pay_salary(")
    main = """
ray.init(address="local", include_dashboard=False, _node_ip_address="127.0.0.1")
with app.start():
    print(*(ray.get(pay_salary.remote("ann", month)) for month in ("May", "May", "June")))
"""
    try:
        user.run("trilogue", "up", "--data", "data")
        assert "1000 1000 2000\n" in run(user, account + task + main)
    finally:
        user.run("trilogue", "down", "--data", "data")
