//! TLS files that change while the broker runs apply to its next connections.

use super::stand::Stand;
use crate::harness::{BrokerProcess, PATIENCE, eventually};

async fn end_sessions(stand: &Stand) {
    let end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name = 'regent'";
    sqlx::query(end).execute(&stand.admin).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_root_file_stops_connections_and_a_new_revocation_list_is_applied() {
    let stand = Stand::start().await;
    std::fs::copy(stand.file("root.crt"), stand.file("removed.crt")).unwrap();
    let mut broker = BrokerProcess::on(&stand.expand("$URL?sslmode=prefer&sslrootcert=$FILES/removed.crt")).await;
    std::fs::remove_file(stand.file("removed.crt")).unwrap();
    eventually(3 * PATIENCE, async || {
        end_sessions(&stand).await;
        !broker.client().is_healthy().await && broker.log().contains("removed.crt cannot be read")
    })
    .await;
    std::fs::copy(stand.file("root.crt"), stand.file("removed.crt")).unwrap();
    eventually(3 * PATIENCE, async || broker.client().is_healthy().await).await;
    broker.terminate();

    std::fs::copy(stand.file("empty.crl"), stand.file("empty/root.crl")).unwrap();
    let mut broker = BrokerProcess::on(&stand.expand("$URL?$VERIFY&sslcrldir=$FILES/empty")).await;
    std::fs::copy(stand.file("revoked.crl"), stand.file("empty/root.crl")).unwrap();
    eventually(3 * PATIENCE, async || {
        end_sessions(&stand).await;
        !broker.client().is_healthy().await && broker.log().contains("certificate revoked")
    })
    .await;
    broker.kill();
}
