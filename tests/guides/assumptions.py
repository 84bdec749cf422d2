"""What each page assumes that its reader already has. A script that names localhost:6633 gets a second broker with its own database."""

from typing import NamedTuple


class Assumptions(NamedTuple):
    flags: tuple[str, ...] = ()
    replacements: tuple[tuple[str, str], ...] = ()
    before: str = ""
    # Checks a result that the examples could miss without any error.
    after: str = ""


SECRET = "0123456789abcdef" * 4
TENANT = "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01"
TENANCY = ("--tenancy-header", "--trusted-proxy")
PUSH_ORDER = "regent push orders '\"first order\"'"
PUSH_AS_TENANT = """curl -H "x-queen-tenant: $TENANT" localhost:6632/api/v1/push -d '{"items": [{"queue": "orders", "payload": 1}]}' """
ORDER_HAS_ARRIVED = "regent export orders --url localhost:6633 | grep 'first order'"

START_HAPROXY = """
touch tenants.map
cat >haproxy.cfg <<END
global
  maxconn 10
  stats socket $HOME/admin.sock level admin
defaults
  mode http
frontend clients
  bind $HOME/clients.sock
  use_backend %[req.hdr(x-queen-tenant),map($HOME/tenants.map,cell-a)]
backend cell-a
  server a localhost:6632
backend cell-b
  server b localhost:6633
END
haproxy -db -f haproxy.cfg &
until [[ -S admin.sock ]]; do kill -0 $!; sleep 0.1; done
"""

# The page must name every table without a primary key, and its statements that add one must work.
CHECK_PRIMARY_KEYS = """
tables=$(psql "$DATABASE_URL" -Atc "SELECT relname FROM pg_class c WHERE relnamespace = 'queen'::regnamespace AND relkind = 'r'
                                    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)")
for table in $tables; do
  echo "$table"
  grep -qE "queen.$table ADD|\\`$table\\`" "$REPOSITORY/docs/operate/database.md"
done
grep '^ALTER TABLE' "$REPOSITORY/docs/operate/database.md" | psql "$DATABASE_URL" -v ON_ERROR_STOP=1
"""

# Each request is refused with the mail team's token, and billing's leased message is still there for billing to acknowledge.
CHECK_MAIL_TOKEN = """
refused() {
  command curl -s -H "Authorization: Bearer $MAIL_TOKEN" "localhost:6632/api/v1/$2" "${@:3}" -w '%{http_code}' |
    jq -se --arg permission "$1" 'debug | .[1] == 403 and .[0].code == "missing_permission" and .[0].permission == $permission'
}
billing() { curl -s -H "Authorization: Bearer $BILLING_TOKEN" "localhost:6632/api/v1/$1" "${@:2}"; }
REGENT_TOKEN=$SHOP_TOKEN regent push orders 7
ack=$(billing 'pop/queue/orders?consumerGroup=billing&subscriptionMode=all&wait=true' |
  jq '.messages[0] | {transactionId, partitionId, leaseId, consumerGroup, status: "completed"}')
refused push:orders push -d '{"items": [{"queue": "orders", "payload": 8}]}'
refused manage:orders configure -d '{"queue": "orders", "mode": "merge", "options": {"retryLimit": 0}}'
refused consume:orders/billing 'pop/queue/orders?consumerGroup=billing'
refused consume:orders/billing ack -d "$ack"
refused consume:orders/billing consumer-groups/billing/queues/orders/filter -X PUT -d '{"where": {"type": "none"}}'
refused consume:orders/billing consumer-groups/billing/queues/orders/partitions/Default/pause -d '{"delayMs": 60000}'
refused read-write consumer-groups/billing/queues/orders/pause -d '{}'
refused read-write consumer-groups/billing/queues/orders/seek -d '{"toEnd": true}'
billing ack -d "$ack" | jq -e '[.] | flatten[0] | .success and (.noop | not)'
"""

ASSUMPTIONS = {
    "docs/operate/backup.md": Assumptions(before=PUSH_ORDER, after=ORDER_HAS_ARRIVED),
    "docs/operate/database.md": Assumptions(after=CHECK_PRIMARY_KEYS),
    "docs/operate/export.md": Assumptions(
        before=f"{PUSH_ORDER}; regent context set production --url localhost:6633", after=ORDER_HAS_ARRIVED
    ),
    "docs/reference/export-format.md": Assumptions(before=f"{PUSH_ORDER}; regent export orders --output orders.jsonl"),
    "docs/operate/moving.md": Assumptions(
        flags=TENANCY,
        replacements=(
            ("cell-a.example.com:6632", "localhost:6632"),
            ("cell-b.example.com:6632", "localhost:6633"),
            ("managed.example.com:6632", "localhost:6633"),
            ("/run/haproxy", "$HOME"),
            ("/etc/haproxy", "$HOME"),
            # A busy machine can exceed the default.
            ("regent move", "regent move --max-hold 60s"),
        ),
        before=f"TENANT={TENANT}; {PUSH_ORDER}; {PUSH_AS_TENANT}; {START_HAPROXY}",
        after=f'{ORDER_HAS_ARRIVED}; grep "$TENANT cell-b" tenants.map',
    ),
    # tests/sqs/run repeats this page with authentication.
    "docs/guides/sqs.md": Assumptions(flags=("--jwt-enabled=false", "--sqs-secret", SECRET)),
    "docs/guides/teams.md": Assumptions(
        flags=("--jwt-secret", SECRET), before=f"export REGENT_JWT_SECRET={SECRET}", after=CHECK_MAIL_TOKEN
    ),
    "docs/operate/tenants.md": Assumptions(flags=TENANCY, before=f"TENANT={TENANT} REGENT_TOKEN=unchecked"),
    "docs/operate/tokens.md": Assumptions(flags=("--jwt-enabled", "--jwt-secret", SECRET), before=f"secret={SECRET}"),
}
