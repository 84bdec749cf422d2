//! Gives each test its own database, cloned from a template that a broker migrated once.
//!
//! The database of a passed test is emptied and reused, because creating the files of a new clone takes longer than
//! most tests. No two tests use a database at the same time, and the database of a failed test is never reused.

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex as StdMutex, Weak};
use std::time::Duration;

use regent::store::database::pool::{Limits, Pool};
use regent::store::{Generation, Store};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection, PgPool};
use tokio::sync::{Mutex, OnceCell};

use super::server::{Server, Upstream};
use super::warm_sessions::{self, WarmSessions};
use super::{PATIENCE, brokers, eventually, turns, unusual};

/// The databases that can be emptied and reused.
static SPARE: StdMutex<Vec<Spare>> = StdMutex::new(Vec::new());
/// How many spare databases keep the sessions of their last broker. Each session holds several megabytes of plans.
const WARM_SPARES_MAX: usize = 6;

struct Spare {
    name: String,
    /// The session that empties the database between tests.
    cleaner: Option<PgConnection>,
    sessions: Option<WarmSessions>,
}

/// The URL of each [`InUse`].
static IN_USE: StdMutex<Vec<Weak<str>>> = StdMutex::new(Vec::new());

/// Prevents the reuse of a database while a broker runs on it, because a test can drop its [`Database`] before its last
/// broker.
pub(super) struct InUse {
    _url: Arc<str>,
}

impl InUse {
    pub(super) fn new(url: &str) -> InUse {
        let url: Arc<str> = Arc::from(url);
        let mut all = IN_USE.lock().unwrap();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&url));
        InUse { _url: url }
    }
}

/// Takes a spare database on which no broker is running, and which has warm sessions if those are wanted.
fn take_spare(is_warm: bool) -> Option<Spare> {
    let mut spare = SPARE.lock().unwrap();
    let urls: Vec<Arc<str>> = IN_USE.lock().unwrap().iter().filter_map(Weak::upgrade).collect();
    let is_used = |name: &str| urls.iter().any(|url| url.split(['/', '?']).any(|part| part == name));
    let last_free = |is_warm| spare.iter().rposition(|one| one.sessions.is_some() == is_warm && !is_used(&one.name));
    let index = last_free(is_warm).or_else(|| last_free(false))?;
    Some(spare.remove(index))
}

/// Empties every table of the schema except `meta` and `migrations`, whose rows the migrations wrote.
const EMPTY: &str = "
DO $$
DECLARE t record;
BEGIN
  DELETE FROM queen.tenant_states;
  FOR t IN SELECT relname AS tablename, pg_total_relation_size(oid) > 1000000 AS large
             FROM (SELECT oid, relname FROM pg_class WHERE relnamespace = 'queen'::regnamespace AND relkind = 'r' OFFSET 0) c
            WHERE relname NOT IN ('meta', 'migrations') AND pg_relation_size(oid) > 0
  LOOP
    IF t.large THEN
      EXECUTE format('TRUNCATE queen.%I', t.tablename);
    ELSE
      EXECUTE format('DELETE FROM queen.%I', t.tablename);
    END IF;
  END LOOP;
  DELETE FROM queen.deleted_queues;
  DELETE FROM queen.stream_removals;
  PERFORM setval('queen.kv_versions', 1, false);
END $$";

/// A hash of the schema's definition. Some tests add triggers or views, and a database whose hash has changed is not
/// reused.
const SHAPE: &str = "
SELECT md5(string_agg(part, ',' ORDER BY part)) FROM (
  SELECT oid::regclass::text || relkind::text FROM pg_class WHERE relnamespace IN ('queen'::regnamespace, 'public'::regnamespace)
  -- A broker takes a database whose row in `meta` was rewritten for a copy, and advances its sequences.
  UNION ALL SELECT xmin::text FROM queen.meta
  UNION ALL SELECT oid::regprocedure::text || hashtext(prosrc) FROM pg_proc WHERE pronamespace IN ('queen'::regnamespace, 'public'::regnamespace)
  -- The statistics of an analysed table would change the plans in the next test.
  UNION ALL SELECT 'analysed ' || relname FROM pg_class WHERE relnamespace = 'queen'::regnamespace AND relkind = 'r' AND reltuples > 0
  UNION ALL SELECT tgname || tgrelid::regclass::text FROM pg_trigger WHERE NOT tgisinternal
  UNION ALL SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace = 'queen'::regnamespace
  UNION ALL SELECT setconfig::text FROM pg_db_role_setting
             WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
) AS parts (part)";

/// One test's database.
pub struct Database {
    /// The URL for brokers.
    pub url: String,
    /// The URL of `pool`. It differs from `url` in a run on the unusual database.
    pub own_url: String,
    /// The test's own connections, with which it inspects rows or changes them, for example to expire a lease without
    /// waiting.
    pub pool: PgPool,
    name: String,
    is_reusable: bool,
    /// In a mutex only because tests share their database among tasks.
    cleaner: StdMutex<Option<PgConnection>>,
    pub(super) sessions: Option<WarmSessions>,
    /// Whether the test may have changed rows behind the brokers' backs.
    pub(super) is_edited: Arc<AtomicBool>,
}

impl Database {
    /// An empty, migrated database, which an earlier test may have used.
    pub async fn migrated() -> Database {
        Database::reuse(false).await
    }

    /// Like [`Database::migrated`], with the sessions of an earlier broker for the next one.
    pub(super) async fn warm() -> Database {
        let is_warm = warm_sessions::is_enabled();
        let mut database = Database::reuse(is_warm).await;
        database.sessions = is_warm.then(|| database.sessions.take().unwrap_or_default());
        database
    }

    async fn reuse(is_warm: bool) -> Database {
        turns::take();
        let (template, shape) = template().await;
        while let Some(Spare { name, cleaner, sessions }) = take_spare(is_warm) {
            let mut database = Database::open(name, false).await;
            let mut cleaner = database.alive_or_new(cleaner).await;
            let kept = match &sessions {
                Some(sessions) => sessions.flush_statistics().await,
                None => Vec::new(),
            };
            end_other_sessions(&mut cleaner, &database.name, &kept).await;
            if shape_of(&mut cleaner).await == *shape {
                cleaner.execute(EMPTY).await.unwrap();
                // Reset the statistics, so that a test can measure the reads of its own broker.
                cleaner.execute("SELECT pg_stat_force_next_flush()").await.unwrap();
                cleaner.execute("SELECT pg_stat_reset()").await.unwrap();
                (database.is_reusable, database.cleaner, database.sessions) = (true, Some(cleaner).into(), sessions);
                return database;
            }
        }
        Database::create(&format!("TEMPLATE {template}"), true).await
    }

    async fn alive_or_new(&self, session: Option<PgConnection>) -> PgConnection {
        if let Some(mut session) = session
            && session.ping().await.is_ok()
        {
            return session;
        }
        warm_sessions::connect(&self.own_url).await
    }

    /// A migrated database that no other test has used or will use.
    pub async fn fresh() -> Database {
        turns::take();
        Database::create(&format!("TEMPLATE {}", template().await.0), false).await
    }

    async fn create(clause: &str, is_reusable: bool) -> Database {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
        turns::take();
        let name = format!("regent_it_{}_{}", std::process::id(), COUNTER.fetch_add(1, Ordering::Relaxed));
        {
            let _turn = ONE_AT_A_TIME.lock().await;
            let owner = if unusual::is_on() { format!("OWNER {}", unusual::BROKER_ROLE) } else { String::new() };
            admin(&format!("CREATE DATABASE {name} {clause} {owner}")).await;
        }
        Database::open(name, is_reusable).await
    }

    async fn open(name: String, is_reusable: bool) -> Database {
        let url = server().await.url(&name);
        let (url, own_url) = (as_role(&url, unusual::BROKER_ROLE), as_role(&url, unusual::TEST_ROLE));
        let options = PgConnectOptions::from_str(&own_url).unwrap();
        let pool = PgPoolOptions::new().max_connections(2).connect_lazy_with(options);
        Database {
            url,
            own_url,
            pool,
            name,
            is_reusable,
            cleaner: None.into(),
            sessions: None,
            is_edited: Arc::default(),
        }
    }

    /// A database without a schema, in this encoding.
    pub async fn encoded(encoding: &str) -> Database {
        Database::create(&format!("TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'"), false).await
    }

    /// A database without a schema, whose case and order follow this ICU locale.
    pub async fn localized(locale: &str) -> Database {
        Database::create(
            &format!("TEMPLATE template0 ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE '{locale}'"),
            false,
        )
        .await
    }

    /// A connection of an application that shares the database.
    pub async fn application(&self) -> PgConnection {
        self.application_with(if unusual::is_on() { unusual::APPLICATION_DEFAULTS } else { &[] }).await
    }

    /// Like [`Database::application`], with these session settings.
    pub async fn application_with(&self, settings: &[(&str, &str)]) -> PgConnection {
        let mut connection = PgConnection::connect(&self.own_url).await.unwrap();
        for &(name, value) in settings {
            let set = sqlx::query("SELECT set_config($1, $2, false)").bind(name).bind(value);
            set.execute(&mut connection).await.unwrap();
        }
        connection
    }

    /// Creates a database without a schema on a test's own server.
    pub async fn of(server: &Server, name: &str) -> Database {
        turns::take();
        let mut connection = PgConnection::connect(&server.url("postgres")).await.unwrap();
        connection.execute(AssertSqlSafe(format!("CREATE DATABASE {name}"))).await.unwrap();
        connection.close().await.unwrap();
        let url = server.url(name);
        let pool = PgPoolOptions::new().max_connections(2).connect_lazy(&url).unwrap();
        let (own_url, name) = (url.clone(), name.to_owned());
        Database {
            url,
            own_url,
            pool,
            name,
            is_reusable: false,
            cleaner: None.into(),
            sessions: None,
            is_edited: Arc::default(),
        }
    }

    /// The address of the database's server.
    pub fn upstream(&self) -> Upstream {
        let options = self.pool.connect_options();
        match options.get_socket() {
            Some(directory) => Upstream::Socket(directory.join(format!(".s.PGSQL.{}", options.get_port()))),
            None => Upstream::Tcp(options.get_host().to_owned(), options.get_port()),
        }
    }

    /// The URL of this database at another address, such as a proxy's.
    pub fn url_at(&self, address: SocketAddr) -> String {
        let url = Server::of_this_run().url_at(&self.name, address);
        // A test's own server has no separate role for brokers.
        if self.url == self.own_url { url } else { as_role(&url, unusual::BROKER_ROLE) }
    }

    /// Ends every connection to this database. This also flushes the statistics of those sessions.
    pub async fn disconnect_all(&self) {
        let mut connection = PgConnection::connect(&server().await.url("postgres")).await.unwrap();
        end_other_sessions(&mut connection, &self.name, &[]).await;
        connection.close().await.unwrap();
    }

    /// Sets whether new sessions are read-only by default.
    pub async fn only_reads(&self, only: bool) {
        admin(&format!("ALTER DATABASE {} SET default_transaction_read_only = {only}", self.name)).await;
    }

    /// Opens a [`Store`] with its own small connection pool.
    pub async fn store(&self) -> Store {
        self.note_edit();
        let generation = Generation::default();
        let limits = Limits { connections: 2, checkout: PATIENCE, statement: PATIENCE };
        let pool = Pool::new(self.own_url.as_str().parse().unwrap(), limits, generation.clone());
        Store::open(pool.clone(), pool, generation).await.unwrap()
    }

    /// Records that the test changes rows by hand, so that its brokers may miss deliverable messages.
    pub fn note_edit(&self) {
        self.is_edited.store(true, Ordering::Relaxed);
    }

    pub async fn execute(&self, sql: &'static str) {
        self.note_edit();
        self.pool.execute(sql).await.unwrap();
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if self.is_reusable && !std::thread::panicking() {
            let mut spare = SPARE.lock().unwrap();
            let has_room = spare.iter().filter(|one| one.sessions.is_some()).count() < WARM_SPARES_MAX;
            spare.push(Spare {
                name: std::mem::take(&mut self.name),
                cleaner: self.cleaner.get_mut().unwrap().take(),
                sessions: self.sessions.take().filter(|_| has_room),
            });
        }
    }
}

/// A database without a schema, for tests of booting.
pub async fn empty_database() -> Database {
    if !unusual::is_on() {
        return Database::create("TEMPLATE template0 ENCODING 'UTF8'", false).await;
    }
    // Czech sorts differently from both byte order and English.
    let db = Database::create("TEMPLATE template0 ENCODING 'UTF8' LOCALE_PROVIDER icu ICU_LOCALE 'cs'", false).await;
    db.execute("CREATE PUBLICATION everything FOR ALL TABLES").await;
    db
}

/// The name and the schema hash of the template database.
async fn template() -> &'static (String, String) {
    static TEMPLATE: OnceCell<(String, String)> = OnceCell::const_new();
    TEMPLATE
        .get_or_init(|| async {
            let template = empty_database().await;
            brokers::migrate(&template.url).await;
            let shape = shape_of(&mut template.pool.acquire().await.unwrap()).await;
            template.pool.close().await;
            let name = template.name.clone();
            admin(&format!("ALTER DATABASE {name} WITH IS_TEMPLATE true ALLOW_CONNECTIONS false")).await;
            (name, shape)
        })
        .await
}

async fn shape_of(connection: &mut PgConnection) -> String {
    sqlx::query_scalar(SHAPE).fetch_one(connection).await.unwrap()
}

/// The URL with this role in a run on the unusual database, and unchanged otherwise.
fn as_role(url: &str, role: &str) -> String {
    if unusual::is_on() { unusual::url_as(url, role) } else { url.to_owned() }
}

/// Ends the sessions that a stopped broker or a dropped pool may have left open, except for the processes in `kept`.
async fn end_other_sessions(connection: &mut PgConnection, database: &str, kept: &[i32]) {
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                WHERE datname = $1 AND pid <> pg_backend_pid() AND pid <> ALL ($2)";
    let none_is_left =
        async || sqlx::query(end).bind(database).bind(kept).fetch_all(&mut *connection).await.unwrap().is_empty();
    eventually(Duration::from_secs(10), none_is_left).await;
}

async fn server() -> &'static Server {
    static SERVER: OnceCell<&'static Server> = OnceCell::const_new();
    let start = async || {
        let server = tokio::task::spawn_blocking(Server::of_this_run).await.unwrap();
        if unusual::is_on() {
            // Membership lets the broker use what a test creates. Being a superuser is not inherited.
            let (broker, tests) = (unusual::BROKER_ROLE, unusual::TEST_ROLE);
            let roles = format!(
                "{}; CREATE ROLE {tests} LOGIN SUPERUSER PASSWORD '{tests}'; GRANT {tests} TO {broker}",
                unusual::create_role(broker)
            );
            let mut connection = PgConnection::connect(&server.url("postgres")).await.unwrap();
            connection.execute(AssertSqlSafe(roles)).await.unwrap();
        }
        server
    };
    SERVER.get_or_init(start).await
}

/// Runs one statement as the server's administrator, in the database `postgres`.
async fn admin(sql: &str) {
    let mut connection = PgConnection::connect(&server().await.url("postgres")).await.unwrap();
    connection.execute(AssertSqlSafe(sql.to_owned())).await.unwrap();
    connection.close().await.unwrap();
}
