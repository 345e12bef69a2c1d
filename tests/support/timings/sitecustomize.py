"""Install the fake timings in test processes that do not use `tests/support/lean`."""

import supplied_timings

supplied_timings.install()
