"""The recorded names that the next release removes on purpose. The upgrade steps must announce each one.

Empty this set when you record that release.
"""

# Each name has the form in which `check` prints it.
NAMES: set[str] = {
    # `configure` no longer removes Regent's own options by omission.
    *(f"metric {name} kind: options_removed" for name in ("regent_problems", "regent_queue_problems")),
}
