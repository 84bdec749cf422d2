//! An order service and payment workers use `queen.push` and `queen.ack` in their own transactions, and crash at random
//! points. The two brokers and PostgreSQL crash too. In the end, every order must have exactly one payment.
//!
//! `REGENT_IT_SEED=<seed>` repeats a run, and `REGENT_IT_SECONDS=<n>` keeps it running for that long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Connection, PgConnection};

use crate::harness::crossings::{Deployment, PlainCrossing};
use crate::harness::{
    BrokerProcess, Client, Database, Pop, Popped, between_attempts, comes_true, eventually, random_pause, rounds, seed,
    seeds,
};

const CUSTOMERS: usize = 5;
const WORKERS: usize = 4;
const LEASE_SECONDS: i64 = 2;
/// The longest time from the last fault to the last payment. It allows for the leases of crashed workers to expire, and
/// for brokers to start.
const SETTLED_WITHIN: Duration = Duration::from_secs(40);
/// The most undelivered orders of one customer. The faults slow down payments more than orders, so without a limit a long run would end
/// with a backlog too large for [`SETTLED_WITHIN`].
const MAX_BACKLOG: i32 = 200;

const TABLES: &str = "
    CREATE TABLE public.orders (id text PRIMARY KEY, customer int NOT NULL, n int NOT NULL);
    CREATE TABLE public.payments (nth bigserial, customer int NOT NULL, n int NOT NULL)";

/// The state that the order services, the workers and the test share.
struct Shop {
    database: Mutex<String>,
    brokers: Vec<Client>,
    is_open: AtomicBool,
    works: AtomicBool,
    /// Orders whose COMMIT got no response. It may have taken effect after the next order's, so their position is not
    /// checked.
    unsure: Mutex<BTreeSet<(i32, i32)>>,
    /// For each customer, the highest order number that a worker has received.
    delivered: [AtomicI32; CUSTOMERS],
}

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Committed,
    RolledBack,
    /// The COMMIT got no successful response, so the outcome is unknown.
    Unsure,
}

impl Shop {
    async fn connect(&self) -> Result<PgConnection, sqlx::Error> {
        let url = self.database.lock().unwrap().clone();
        PgConnection::connect(&url).await
    }

    fn broker(&self, rng: &mut StdRng) -> Client {
        self.brokers[rng.random_range(0..self.brokers.len())].clone()
    }

    fn trades(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    /// Ends a transaction at random with a commit, a rollback or a simulated crash, which drops the connection as a
    /// killed process would. Also returns the connection if it is still usable.
    async fn end(&self, mut app: PgConnection, rng: &mut StdRng) -> (End, Option<PgConnection>) {
        // After the last order, always commit, so that the workers finish the backlog.
        match if self.trades() { rng.random_range(0..20) } else { 19 } {
            0 | 1 => match sqlx::query("ROLLBACK").execute(&mut app).await {
                Ok(_) => (End::RolledBack, Some(app)),
                Err(_) => (End::RolledBack, None),
            },
            2 => (End::RolledBack, None),
            3 => {
                let moment = Duration::from_micros(rng.random_range(0..2_000));
                let _ = tokio::time::timeout(moment, sqlx::query("COMMIT").execute(&mut app)).await;
                (End::Unsure, None)
            }
            _ => match sqlx::query("COMMIT").execute(&mut app).await {
                Ok(_) => (End::Committed, Some(app)),
                Err(_) => (End::Unsure, None),
            },
        }
    }

    /// Places one customer's orders one after another, each in a transaction with its message.
    async fn sell(&self, customer: i32, mut rng: StdRng) {
        let mut app = None;
        // Only a committed order is certain to be delivered, so only that one can be waited for.
        let mut committed = 0;
        for n in 0.. {
            let delivered = &self.delivered[customer as usize];
            while self.trades() && committed - delivered.load(Ordering::SeqCst) >= MAX_BACKLOG {
                between_attempts().await;
            }
            if !self.trades() {
                return;
            }
            random_pause(&mut rng, 0..30).await;
            let Some(mut connection) = some_connection(app.take(), self).await else { continue };
            let ordered = async {
                sqlx::query("BEGIN").execute(&mut connection).await?;
                let order = "INSERT INTO public.orders VALUES ($1, $2, $3)";
                let id = format!("{customer}-{n}");
                sqlx::query(order).bind(&id).bind(customer).bind(n).execute(&mut connection).await?;
                let push = "SELECT queen.push('orders', $1, $2::jsonb, transaction_id => $3)";
                let payload = json!({ "customer": customer, "n": n });
                sqlx::query(push)
                    .bind(format!("customer-{customer}"))
                    .bind(payload.to_string())
                    .bind(id)
                    .execute(&mut connection)
                    .await
            };
            if ordered.await.is_err() {
                continue;
            }
            if rng.random_bool(0.03) {
                random_pause(&mut rng, 100..500).await;
            }
            let (end, left) = self.end(connection, &mut rng).await;
            if end == End::Unsure {
                self.unsure.lock().unwrap().insert((customer, n));
            } else if end == End::Committed {
                committed = n;
            }
            app = left;
        }
    }

    /// Pops batches and pays their orders, in one transaction per batch or one per message.
    async fn pay(&self, mut rng: StdRng) {
        let mut app = None;
        while self.works.load(Ordering::SeqCst) {
            let pop = Pop::queue("orders").group("payments").all().lease(LEASE_SECONDS).wait_ms(300);
            let batch = rng.random_range(1..8);
            // No order may become a dead letter, however often its lease expires.
            let pop = if rng.random_bool(0.5) { pop.offering(batch, 1_000) } else { pop.batch(batch).partitions(1) };
            let reply = self.broker(&mut rng).try_send(Method::GET, &pop.target(), None).await;
            let Some(reply) = reply.ok().filter(|reply| reply.status == 200) else {
                between_attempts().await;
                continue;
            };
            let popped: Popped = reply.decode();
            for (customer, n) in popped.messages.iter().map(|message| order_of(&message.data)) {
                self.delivered[customer as usize].fetch_max(n, Ordering::SeqCst);
            }
            if self.trades()
                && rng.random_bool(0.03)
                && let Ok(mut observer) = self.connect().await
            {
                outlast_lease(&mut observer, &popped).await;
            }
            let steps: Vec<usize> =
                if rng.random_bool(0.5) { vec![popped.messages.len()] } else { vec![1; popped.messages.len()] };
            let mut from = 0;
            for step in steps {
                let Some(mut connection) = some_connection(app.take(), self).await else { break };
                let dawdles = self.trades() && rng.random_bool(0.01);
                let paid = pay_some(&mut connection, &popped, from..from + step, dawdles).await;
                from += step;
                if let Err(error) = paid {
                    let refused = error.as_database_error().and_then(|error| error.code()).unwrap_or_default();
                    let is_fair = refused.is_empty() || refused == "QL001" || refused.starts_with("57");
                    assert!(is_fair, "{error}");
                    break;
                }
                let (end, left) = self.end(connection, &mut rng).await;
                app = left;
                if end != End::Committed {
                    break;
                }
            }
        }
    }
}

/// The customer and the order number in a payload.
fn order_of(payload: &Value) -> (i32, i32) {
    (payload["customer"].as_i64().unwrap() as i32, payload["n"].as_i64().unwrap() as i32)
}

async fn some_connection(left: Option<PgConnection>, shop: &Shop) -> Option<PgConnection> {
    match left {
        Some(connection) => Some(connection),
        None => {
            let opened = shop.connect().await.ok();
            if opened.is_none() {
                between_attempts().await;
            }
            opened
        }
    }
}

/// Waits until the lease of a batch has expired or passed to another worker, or the database has failed.
async fn outlast_lease(app: &mut PgConnection, popped: &Popped) {
    let is_live = "SELECT EXISTS (SELECT FROM queen.log_consumers WHERE worker_id = $1::uuid AND lease_expires_at > clock_timestamp())";
    while sqlx::query_scalar(is_live).bind(&popped.lease_id).fetch_one(&mut *app).await.unwrap_or(false) {
        between_attempts().await;
    }
}

/// Begins a transaction that inserts the payments for some messages of a batch and acks them. A rejected ack aborts the
/// transaction.
async fn pay_some(
    app: &mut PgConnection,
    popped: &Popped,
    which: std::ops::Range<usize>,
    dawdles: bool,
) -> Result<(), sqlx::Error> {
    sqlx::query("BEGIN").execute(&mut *app).await?;
    let is_whole = which.len() == popped.messages.len();
    for message in &popped.messages[which.clone()] {
        let (customer, n) = order_of(&message.data);
        let pay = "INSERT INTO public.payments (customer, n) VALUES ($1, $2)";
        sqlx::query(pay).bind(customer).bind(n).execute(&mut *app).await?;
    }
    if dawdles {
        outlast_lease(app, popped).await;
    }
    if is_whole {
        return sqlx::query("SELECT queen.ack($1)").bind(&popped.lease_id).execute(app).await.map(drop);
    }
    let message = &popped.messages[which.start];
    sqlx::query("SELECT queen.ack($1, $2, partition_id => $3)")
        .bind(&message.lease_id)
        .bind(&message.transaction_id)
        .bind(&message.partition_id)
        .execute(app)
        .await
        .map(drop)
}

/// Compares the orders with the payments, and returns every violation.
async fn faults(shop: &Shop) -> Result<Vec<String>, sqlx::Error> {
    let mut app = shop.connect().await?;
    let orders: Vec<(i32, i32)> =
        sqlx::query_as("SELECT customer, n FROM public.orders ORDER BY 1, 2").fetch_all(&mut app).await?;
    let payments: Vec<(i32, i32)> =
        sqlx::query_as("SELECT customer, n FROM public.payments ORDER BY nth").fetch_all(&mut app).await?;
    let mut count: BTreeMap<(i32, i32), i32> = orders.iter().map(|order| (*order, 0)).collect();
    let mut faults = Vec::new();
    // The order service ignores errors, so a push that always fails would otherwise pass.
    if orders.is_empty() {
        faults.push("no order was committed".to_owned());
    }
    for payment in &payments {
        match count.get_mut(payment) {
            Some(count) => *count += 1,
            None => faults.push(format!("{payment:?} was never ordered")),
        }
    }
    faults.extend(
        count.iter().filter(|(_, count)| **count != 1).map(|(order, n)| format!("{order:?} was paid {n} times")),
    );
    let unsure = shop.unsure.lock().unwrap();
    for customer in 0..CUSTOMERS as i32 {
        let paid: Vec<i32> =
            payments.iter().filter(|paid| paid.0 == customer && !unsure.contains(paid)).map(|paid| paid.1).collect();
        if !paid.is_sorted() {
            faults.push(format!("customer {customer} paid out of order: {paid:?}"));
        }
    }
    if faults.is_empty() {
        println!("{} orders, {} payments, {} unsure", orders.len(), payments.len(), unsure.len());
    }
    Ok(faults)
}

/// Runs the order service and the workers while `faults_of` injects faults. Afterwards, the payments must match the
/// orders.
async fn trade(seed: u64, url: String, brokers: Vec<Client>, faults_of: impl AsyncFnOnce(&Shop, &mut StdRng)) {
    let mut rng = StdRng::seed_from_u64(seed);
    let shop = Arc::new(Shop {
        database: Mutex::new(url),
        brokers,
        is_open: AtomicBool::new(true),
        works: AtomicBool::new(true),
        unsure: Mutex::default(),
        delivered: Default::default(),
    });
    sqlx::raw_sql(AssertSqlSafe(TABLES)).execute(&mut shop.connect().await.unwrap()).await.unwrap();
    let mut sellers = Vec::new();
    for customer in 0..CUSTOMERS as i32 {
        let (shop, rng) = (shop.clone(), StdRng::seed_from_u64(rng.random()));
        sellers.push(tokio::spawn(async move { shop.sell(customer, rng).await }));
    }
    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        let (shop, rng) = (shop.clone(), StdRng::seed_from_u64(rng.random()));
        workers.push(tokio::spawn(async move { shop.pay(rng).await }));
    }
    faults_of(&shop, &mut rng).await;
    // Orders must also flow after the last fault.
    let delivered = || shop.delivered.iter().map(|n| n.load(Ordering::SeqCst)).sum::<i32>();
    let before = delivered();
    eventually(SETTLED_WITHIN, async || delivered() >= before + 20).await;
    shop.is_open.store(false, Ordering::SeqCst);
    join_all(sellers).await.into_iter().for_each(|seller| seller.unwrap());
    let mut left = Vec::new();
    let is_right = comes_true(SETTLED_WITHIN, async || {
        left = faults(&shop).await.unwrap_or_else(|error| vec![error.to_string()]);
        left.is_empty()
    });
    let is_right = is_right.await;
    if is_right {
        // A message could be paid again as long as the group has not finished it.
        let is_finished = "SELECT NOT EXISTS (SELECT FROM queen.staged_messages) AND NOT EXISTS (
            SELECT FROM queen.log_partitions p LEFT JOIN queen.log_consumers c ON c.partition_id = p.id
             WHERE p.name LIKE 'customer-%' AND coalesce(c.committed, -1) < p.last_offset)";
        let mut observer = shop.connect().await.unwrap();
        eventually(SETTLED_WITHIN, async || sqlx::query_scalar(is_finished).fetch_one(&mut observer).await.unwrap())
            .await;
    }
    shop.works.store(false, Ordering::SeqCst);
    join_all(workers).await.into_iter().for_each(|worker| worker.unwrap());
    let left = if is_right { faults(&shop).await.unwrap() } else { left };
    assert!(left.is_empty(), "REGENT_IT_SEED={seed}\n{}", left.join("\n"));
}

/// The applications crash, and the brokers are killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_order_is_paid_once_whoever_dies() {
    let db = Database::migrated().await;
    let mut brokers = [BrokerProcess::on(&db.url).await, BrokerProcess::on(&db.url).await];
    let clients = brokers.iter().map(BrokerProcess::client).collect();
    trade(seed(), db.own_url.clone(), clients, async |_, rng| {
        for _ in rounds(3) {
            random_pause(rng, 300..1_500).await;
            let victim = rng.random_range(0..2);
            brokers[victim].kill();
            random_pause(rng, 0..700).await;
            brokers[victim].restart().await;
        }
    })
    .await;
    assert_eq!(db.deadlocks().await, 0);
    db.execute("DROP TABLE public.orders, public.payments").await;
    brokers.iter_mut().for_each(BrokerProcess::terminate);
}

/// PostgreSQL is killed too. It can then reuse its transaction ids, and every confirmed commit must survive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_order_is_paid_once_though_postgres_dies() {
    let mut broker = BrokerProcess::start().await;
    let url = broker.embedded_url();
    let mut other = BrokerProcess::on(&url).await;
    let clients = vec![broker.client(), other.client()];
    trade(seed(), url, clients, async |_, rng| {
        for _ in rounds(2) {
            random_pause(rng, 500..1_500).await;
            let before = broker.postmaster().unwrap();
            broker.kill_postgres();
            broker.wait_for_new_postgres(before).await;
        }
    })
    .await;
    other.terminate();
    broker.terminate();
}

/// The crossings happen under load. A failover loses orders and payments together with their messages and acks. Moves
/// and imports are left out, because they would not copy the application's tables.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; .ci/randomized runs it"]
async fn every_order_is_paid_once_through_failovers_and_clock_jumps() {
    let run = async |deployment: &Deployment, seed: u64| {
        trade(seed, deployment.url(), deployment.clients().to_vec(), async |shop, rng| {
            for crossing in PlainCrossing::shuffled(seed).into_iter().filter(|crossing| !crossing.copies()) {
                deployment.cross(crossing, &[], random_pause(rng, 300..1_500)).await;
                *shop.database.lock().unwrap() = deployment.url();
            }
        })
        .await;
        deployment.db().execute("DROP TABLE public.orders, public.payments").await;
        Ok(())
    };
    Deployment::run_histories(seeds(1), run).await;
}
