//! Checks that the statement whose response a test has cut off really stored the message.

use crate::harness::{Database, PATIENCE, eventually};

/// Starts to record which session stores each segment.
pub(super) async fn record_writers(db: &Database) {
    db.execute(
        "CREATE TABLE public.writers (base_offset bigint, pid int);
         CREATE FUNCTION public.record_writer() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
           $$ BEGIN INSERT INTO public.writers VALUES (NEW.base_offset, pg_backend_pid()); RETURN NULL; END $$;
         CREATE TRIGGER record_writer AFTER INSERT ON queen.log_segments
           FOR EACH ROW EXECUTE FUNCTION public.record_writer()",
    )
    .await;
}

/// The session of a retry would still be in the broker's pool.
pub(super) async fn assert_stored_by_the_cut_session(db: &Database, offset: i64) {
    let sql = "SELECT pid NOT IN (SELECT pid FROM pg_stat_activity) FROM public.writers WHERE base_offset = $1";
    eventually(PATIENCE, async || sqlx::query_scalar(sql).bind(offset).fetch_one(&db.pool).await.unwrap()).await;
}
