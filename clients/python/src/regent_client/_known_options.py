"""Refuses options that a call does not know, such as those of other job libraries, and names the one that was probably meant."""

from collections.abc import Collection, Iterable
from difflib import get_close_matches

# For each option, the names that it has elsewhere, in lower case and without underscores.
OTHER_NAMES = {
    "id": ("jobid", "messageid", "taskid", "transactionid", "idempotencykey", "deduplicationid"),
    "key": ("jobkey", "timerkey"),
    "partition": ("group", "groupid", "messagegroupid"),
    "delay": ("countdown", "delayseconds", "deferby", "schedulein"),
    "run_at": ("at", "eta", "runafter", "deliverat", "scheduleat", "deferuntil"),
    "connection": ("db", "tx", "conn", "transaction", "session", "using"),
    "time_zone": ("tz",),
    "url": ("host", "port", "baseurl", "broker"),
    "ssl_context": ("ca", "cafile", "ssl", "verify"),
    "group": ("consumergroup",),
    "where": ("filter", "filters", "match", "subjects"),
    "size": ("batch", "batchsize"),
    "timeout_seconds": ("timelimit", "timeout"),
    "retry_limit": ("attempts", "maxattempts", "retries", "maxretries"),
    "encryption_enabled": ("encrypt", "encrypted", "encryption"),
    "retention_seconds": ("ttl",),
    "max_stored_bytes": ("maxsize",),
}


def check_options(call: str, given: Iterable[str], known: Collection[str]) -> None:
    for name in given:
        if name not in known:
            raise TypeError(f"unknown option {name}{_advice(name, known)}; {call} takes {', '.join(known)}")


def _advice(name: str, known: Collection[str]) -> str:
    written = name.lower().replace("_", "")
    synonyms = [option for option in known if written in OTHER_NAMES.get(option, ())]
    meant = synonyms or get_close_matches(name.lower(), known, n=1)
    # Whoever only corrects the name would otherwise wait a thousand times too long.
    unit = ", which does not take milliseconds" if name.endswith(("_ms", "Ms")) else ""
    return f" (did you mean {meant[0]}{unit}?)" if meant else ""
