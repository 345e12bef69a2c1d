"""The streams of our backend's collectives that go through host memory."""


def test_a_collective_follows_the_stream_that_computes_its_inputs(gpus):
    assert gpus.job(2, "side_inputs.py") == {
        "gather": [1, 2],
        "all_gather": [1, 2],
        "all_to_all": [1, 2],
        "scatter": [2, 0],
        "reduce_scatter": [3, 0],
    }
