"""DeepSpeed's engines under trickle, and the decision of auto to switch to it."""

import re

import pytest
from deepspeed_runs import NEEDS_DEEPSPEED, VERSIONS, largest, one_error, run, stages

FIXED = "trickle:one_in=15,delay=2"
ALLOWED = "auto:allow=trickle"
pytestmark = NEEDS_DEEPSPEED
slow = pytest.mark.slow


def run_cases(cli, hosts, rule, cases, **options):
    return run(cli, hosts, rule, cases, program="trickling.py", **options)


@pytest.mark.parametrize("version", VERSIONS)
def test_each_stage_ends_with_the_weights_of_trickle_under_ddp(cli, version):
    cases = [*stages("with_engine", "123"), *stages("with_engine,offload", "23")]
    found, _ = run_cases(cli, "ab", FIXED, [*cases, "with_ddp"], version=version)
    wanted = found["with_ddp"]["weights"]
    assert largest(*wanted) > 1e-4, "the hosts did not take local steps"
    for case in cases:
        assert largest(found[case]["weights"], wanted) <= 1e-6, case


@slow
@pytest.mark.parametrize("version", VERSIONS)
def test_each_host_learns_from_the_other(cli, version):
    cases = [
        "learns,stage=1,optimizer=sgd",
        "learns,stage=2,dtype=bf16,round_robin_gradients",
        "learns,stage=2,dtype=bf16,offload,optimizer=fused",
        "learns,stage=3,dtype=bf16,init,offload,parameters",
        *("overflows,stage=2,offload", "overflows,stage=3"),
    ]
    _, said = run_cases(cli, "aabb", "bsp/trickle", cases, version=version)
    assert "learning rate" not in said
    # With the oldest DeepSpeed, some engines stay alive after `destroy`.
    assert "second DeepSpeed engine" not in said or version == "oldest"


@slow
@pytest.mark.parametrize("version", VERSIONS)
def test_checkpoints_and_traffic(cli, version):
    cases = [*stages("goes_back", "23"), "saves_without_sending", "is_freed"]
    cases += ["has_views_of_parameters"]
    run_cases(cli, "aabb", FIXED, [*cases, *stages("stays_within_hosts", "23")], version=version)


@slow
def test_samplers_of_one_rank_stop_the_run(cli):
    _, said = run_cases(cli, "ab", "auto", ["shares_a_sampler"], code=1)
    assert "error: worker 0 on a and worker 1 on b get the same samples" in said


@slow
def test_warnings_and_errors(cli):
    cases = ["is_warned", "lacks_host_memory", "is_refused", "diverges"]
    _, said = run_cases(cli, "ab", FIXED, cases, code=1)
    assert re.findall(r"worker (\d): trickle needs .* host memory.* may kill", said) == ["1"], said
    for words in ("reads gradients", "trains a second DeepSpeed engine"):
        assert len(re.findall(f"the script {words}.*use ARIGNOTE_RULE=qsgd", said)) == 1, said
    assert "differ between hosts before step 4 (in trickle's shared copy" in one_error(said)


@slow
def test_a_worker_that_leaves_its_loop_is_named(cli):
    _, said = run_cases(cli, "ab", FIXED, ["leaves_early"], code=1)
    assert "left its training loop early" in said


@slow
def test_the_teacher_of_a_ddp_script_spans_all_hosts(cli):
    run_cases(cli, "ab", FIXED, ["teacher_of_ddp", "teacher_of_ddp,init"])


@slow
def test_auto_switches_plain_scripts_if_the_user_allows_it(cli):
    cases = ["switches,stage=1,dtype=fp16", "switches,stage=2,offload,optimizer=fused"]
    cases += ["switches,stage=3,dtype=bf16", "waits_for_real_steps"]
    _, said = run_cases(cli, "aabb", ALLOWED, cases)
    assert said.count("switching DeepSpeed(Sequential) to bsp/trickle") == len(cases), said
    assert "qsgd" not in said


@slow
def test_auto_switches_if_the_network_slows_down_later(cli):
    _, said = run_cases(cli, "aabb", ALLOWED, stages("switches_later", "23"))
    assert re.findall(r"switching DeepSpeed.* after (\d+) steps", said) == ["75"] * 2, said


@slow
def test_auto_says_why_it_stays_on_qsgd(cli):
    reasons = {
        "stage=0": "uses ZeRO stage 0",
        "optimizer=unknown": "uses the optimizer OwnAdamW",
        "optimizer=fused_l2": "FusedAdam with coupled weight decay",
        "habit=reads": "reads the averaged gradients",
        "habit=edits": "modifies the weights outside",
        "habit=merges": "modifies frozen weights",
        "habit=gathers": "collective calls send 40,000 bytes",
        "habit=separate": "a separate SGD",
        "habit=slow_pass": "update pass would take about 900 ms",
        "habit=full_host": "on worker 1, trickle needs about .* host memory",
        "habit=engines": "several DeepSpeed engines",
    }
    _, said = run_cases(cli, "ab", "auto", [f"stays,{options}" for options in reasons])
    given = re.findall("not switch to trickle because (.*)", said)
    for reason, line in zip(reasons.values(), given, strict=True):
        assert re.search(reason, line), said
    assert "allow=trickle" not in said, "the option would not make these scripts switch"


def test_auto_keeps_the_weights_of_a_custom_loop_identical_and_names_the_option(cli):
    _, said = run_cases(cli, "ab", "auto", ["stays"])
    (message,) = re.findall("arignote: .*allow=trickle.*", said)
    assert "takes 90% of each step" in message and "such as an all-reduced loss" in message
    assert f"restart it with ARIGNOTE_RULE={ALLOWED}" in message


@slow
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_auto_stays_on_qsgd_if_a_zero_3_script_keeps_a_moving_average(cli, hosts):
    cases = [
        f"averages,how={how},place={place}"
        for how in ("partition", "gathered")
        for place in ("model", "engine")
    ]
    _, said = run_cases(cli, hosts, ALLOWED, [*cases, "averages,how=reads"])
    given = re.findall("cannot switch to trickle because the script modifies (\\w+)", said)
    assert given == ["frozen", "frozen", "parameters", "parameters"], said
    assert said.count("arignote: switching") == 1, "reading gathered parameters is harmless"


@slow
def test_auto_stays_on_qsgd_if_the_hosts_have_different_data(cli):
    _, said = run_cases(cli, "aabb", ALLOWED, stages("stays_with_sorted_data", "23"))
    assert said.count("because the hosts' gradients oppose each other") == 2, said


@slow
def test_other_frozen_weights_that_diverge_after_the_switch_stop_the_run(cli):
    _, said = run_cases(cli, "ab", ALLOWED, ["changes_frozen_layer"], code=1)
    assert re.search(r"error: the frozen weights .*\(in 0.bias, .* different model.*=qsgd", said)


@slow
def test_a_moving_average_that_starts_after_the_switch_gets_one_warning(cli):
    cases = [f"averages,how={how},after=10" for how in ("partition", "gathered")]
    _, said = run_cases(cli, "ab", ALLOWED, cases)
    frozen = (
        r"frozen weights of DeepSpeed\(Sequential\) differ .* \(in 2.average, since some point "
    )
    assert len(re.findall(frozen + r"between steps 7 and 15\).*=qsgd", said)) == 1, said
    assert len(re.findall("keeps modifying parameters inside Gathered.*=qsgd", said)) == 1, said


@slow
@pytest.mark.parametrize(
    ("hosts", "step", "options"),
    [
        pytest.param("ab", 20, "action=save", id="save"),
        pytest.param("ab", 20, "dtype=fp16", id="save before an overflow check"),
        pytest.param("aabb", 15, "action=save", id="save before a drift check"),
        pytest.param("ab", 20, "dtype=fp16,action=stop", id="stop before an overflow check"),
        pytest.param("ab", 20, "stage=3,action=gather", id="gather"),
        pytest.param("ab", 20, "action=load", id="load"),
    ],
)
def test_hosts_that_disagree_after_the_switch_end_with_both_remedies(cli, hosts, step, options):
    _, said = run_cases(cli, hosts, ALLOWED, [f"disagrees,step={step},{options}"], code=1)
    (error, *_) = re.findall("arignote: error: (.* is at .*)", said)
    assert re.search(rf"after {step} backward passes, but .* at step (\d+) after \1 back", error)
    assert "deepspeed/" not in error, "the error should point to the script's line"
    assert ("save a checkpoint" in error) == ("stop" not in options)
    assert "same number of batches" in error and "validation losses differ" in error
    assert "all-reduce the value first, or use ARIGNOTE_RULE=qsgd" in error
    assert "after 4 backward passes" not in said, "these were counted only up to the switch"
