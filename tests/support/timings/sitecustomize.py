"""For processes without `tests/support/lean`, whose file of this name does the same."""

import supplied_timings

supplied_timings.install()
