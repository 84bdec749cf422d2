"""The recorded names that the next release removes on purpose. The upgrade steps must announce each one.

Empty this set when you record that release.
"""

# Each name has the form in which `check` prints it.
NAMES: set[str] = set()
