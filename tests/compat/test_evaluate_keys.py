"""The keys of `arignote evaluate --json` that the first release always had."""

from arignote.compat.reports import inference_keys


def test_few_classes_have_a_top_5_error_too():
    def metrics(**given):
        return inference_keys({"metrics": given, "warnings": []})["metrics"]

    assert metrics(error=0.5) == {"error": 0.5, "error_top5": 0.0}
    assert metrics(error=0.5, error_top5=0.25)["error_top5"] == 0.25
    assert metrics(loss=1.0) == {"loss": 1.0}
