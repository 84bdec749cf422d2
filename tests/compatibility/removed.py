"""The recorded names that the next release removes on purpose. The upgrade steps must announce each one.

Empty these lists when you record that release.
"""

from pathlib import Path

import interface

# Settings for internal pacing that are now constants, with the aliases of their variables.
SETTINGS: dict[str, list[str]] = {
    "kv-pool-size": ["QUEEN_KV_POOL_SIZE"],
    "kv-quota-hot-percent": ["QUEEN_KV_QUOTA_HOT_PERCENT"],
    "kv-quota-refresh-ms": ["QUEEN_KV_QUOTA_REFRESH_MS"],
    "kv-quota-release-percent": ["QUEEN_KV_QUOTA_RELEASE_PERCENT"],
    "kv-usage-every-ms": ["QUEEN_KV_USAGE_EVERY_MS"],
    "pop-autopilot-dwell-pops": ["QUEEN_POP_AUTOPILOT_DWELL_POPS"],
    "pop-rest-after-ms": [],
    "push-fusion-queue-max": [],
    "retention-due-max": ["QUEEN_RETENTION_DUE_CAP"],
    "timers-backoff-max-ms": ["QUEEN_SWEEPER_BACKOFF_MAX_MS"],
    "timers-backoff-min-ms": ["QUEEN_SWEEPER_BACKOFF_MIN_MS"],
    "timers-fire-bytes-max": ["QUEEN_SWEEPER_MAX_FIRE_BYTES"],
    "timers-pause-min-ms": ["QUEEN_SWEEPER_MIN_SLEEP_MS"],
    "timers-transient-backoff-ms": ["QUEEN_SWEEPER_TRANSIENT_BACKOFF_MS"],
    "transaction-bundles-max": [],
}
# Each name has the form in which `check` prints it.
NAMES: set[str] = {
    *(f"flag --{name}" for name in SETTINGS),
    *(f"variable REGENT_{name.upper().replace('-', '_')}" for name in SETTINGS),
    *(f"variable {alias}" for aliases in SETTINGS.values() for alias in aliases),
    # A migration now replaces the indexes, so this background task is gone.
    *(f"metric regent_loop_{name} loop: key_indexes" for name in ("passes_total", "restarts_total", "running")),
    # Claims now list the partitions of their leases, so this one is gone too.
    *(f"metric regent_loop_{name} loop: lease_lists" for name in ("passes_total", "restarts_total", "running")),
    # A statement has series only once it has run.
    *(
        name
        for name in interface.read(Path(__file__).parent / "releases/8438b01/interface.txt")
        if name.startswith("metric regent_db_statement_seconds statement: ")
    ),
    # `declare` now refuses the options of Queen MQ that have no effect.
    *(
        f"python {queue}.declare {kind}: {name}"
        for queue in ("Queue", "AsyncQueue")
        for kind in ("keywords", "optional")
        for name in ("ttl", "max_size")
    ),
    *(f"python {queue}.declare arguments: {count}" for queue in ("Queue", "AsyncQueue") for count in (31, 32)),
    *(
        f"typescript {owner} {kind}: {name}"
        for owner in ("Queue.declare argument 1", "QueueOptions")
        for kind in ("members", "optional")
        for name in ("ttl", "maxSize")
    ),
}
