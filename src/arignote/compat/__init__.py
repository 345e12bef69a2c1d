"""The interfaces of earlier releases, translated to today's; see docs/upgrading.md.

Only the command line and `arignote/__init__.py` import this package.
"""
