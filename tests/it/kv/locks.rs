//! Locks and semaphores (`docs/reference/protocol/locks.md`).

use std::collections::BTreeSet;

use chrono::{DateTime, SecondsFormat, Utc};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::harness::{Client, PATIENCE, Road, TestBroker, eventually};

async fn ask(client: &Client, operation: Value) -> Value {
    let answer = client.post_json("/api/v1/locks", &json!({ "operations": [operation] })).await.expect(200).json();
    answer["results"][0].clone()
}

fn acquire(owner: &str, limit: u32) -> Value {
    json!({ "op": "acquire", "name": "l", "ttlSeconds": 60, "owner": owner, "limit": limit })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_whose_tokens_grow() {
    let broker = TestBroker::start().await;
    let first = ask(&broker, acquire("a", 1)).await;
    assert_eq!((&first["acquired"], &first["slot"]), (&json!(true), &json!(0)));
    let again = ask(&broker, acquire("a", 1)).await;
    assert_eq!((&again["already"], &again["token"]), (&json!(true), &first["token"]));
    let other = ask(&broker, acquire("b", 1)).await;
    let holders = json!([{ "slot": 0, "owner": "a", "expiresAt": first["expiresAt"] }]);
    assert_eq!((&other["reason"], &other["holders"]), (&json!("held"), &holders));
    let renew =
        |owner: &str| json!({ "op": "renew", "name": "l", "ttlSeconds": 60, "token": first["token"], "owner": owner });
    let mut token = first["token"].as_i64().unwrap();
    for _ in 0..2 {
        // The second time with a token that is out of date, as after a lost answer.
        let renewed = ask(&broker, renew("a")).await;
        assert!(renewed["renewed"] == true && renewed["token"].as_i64().unwrap() > token, "{renewed}");
        token = renewed["token"].as_i64().unwrap();
        assert_eq!(renewed["guard"]["expect"], token);
    }
    let stranger = ask(&broker, renew("b")).await;
    assert_eq!((&stranger["reason"], &stranger["holders"][0]["owner"]), (&json!("lost"), &json!("a")));
    let held = ask(&broker, json!({ "op": "get", "name": "l" })).await;
    let holder = &held["holders"][0];
    assert!(holder["since"].as_str() < holder["renewedAt"].as_str(), "{held}");
    broker.db.execute("UPDATE queen.kv SET expires_at = now() - interval '1 second'").await;
    let next = ask(&broker, acquire("b", 1)).await;
    assert!(next["acquired"] == true && next["token"].as_i64().unwrap() > token, "{next}");
    let release = json!({ "op": "release", "name": "l", "token": next["token"] });
    assert_eq!(ask(&broker, release.clone()).await["released"], true);
    assert_eq!(ask(&broker, release).await["reason"], "lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_semaphore_gives_out_no_more_than_it_has() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    let tries = (0..12).map(|nth| {
        let client = if nth % 2 == 0 { (*a).clone() } else { (*b).clone() };
        async move { ask(&client, acquire(&format!("w{nth}"), 3)).await }
    });
    let answers = join_all(tries).await;
    let slots: Vec<i64> = answers
        .iter()
        .filter(|answer| answer["acquired"] == true)
        .map(|answer| answer["slot"].as_i64().unwrap())
        .collect();
    assert_eq!(slots.len(), slots.iter().collect::<BTreeSet<_>>().len(), "{answers:?}");
    assert!(slots.iter().all(|slot| (0..3).contains(slot)) && !slots.is_empty(), "{answers:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_response_that_shows_a_permit_has_its_stored_expiry() {
    let broker = TestBroker::start().await;
    let stored = async || {
        let query = sqlx::query_scalar::<_, DateTime<Utc>>("SELECT max(expires_at) FROM queen.kv");
        json!(query.fetch_one(&broker.db.pool).await.unwrap().to_rfc3339_opts(SecondsFormat::Micros, false))
    };
    for limit in [1, 3] {
        let first = ask(&broker, acquire("a", limit)).await;
        assert_eq!(first["expiresAt"], stored().await);
        let mut longer = acquire("a", limit);
        longer["ttlSeconds"] = json!(3600);
        let again = ask(&broker, longer).await;
        assert_eq!((&again["already"], &again["expiresAt"]), (&json!(true), &first["expiresAt"]));
        let renewed =
            ask(&broker, json!({ "op": "renew", "name": "l", "ttlSeconds": 600, "token": first["token"] })).await;
        assert_eq!(renewed["expiresAt"], stored().await);
        for refused in [
            acquire("b", 1),
            json!({ "op": "renew", "name": "l", "ttlSeconds": 1, "token": first["token"] }),
            json!({ "op": "release", "name": "l", "token": first["token"] }),
            json!({ "op": "get", "name": "l" }),
        ] {
            assert_eq!(ask(&broker, refused).await["holders"][0]["expiresAt"], renewed["expiresAt"]);
        }
        ask(&broker, json!({ "op": "release", "name": "l", "token": renewed["token"] })).await;
    }
}

/// The first request chooses slot 1 and cannot commit yet. Slot 0 becomes free, so the retry on another broker chooses that one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_that_chooses_another_slot_gets_the_permit_of_the_first_request() {
    let a = TestBroker::start().await;
    let b = a.another().await;
    // One name is the beginning of the other, and both need escapes in JSON.
    let (owner, other) = ("w\"}", "w\"}2");
    ask(&a, acquire(other, 4)).await;
    let mut blocker = a.db.pool.begin().await.unwrap();
    // The broker may purge the expired row before it is locked.
    while sqlx::query("SELECT FROM queen.kv WHERE key = 'l#1' FOR UPDATE")
        .execute(&mut *blocker)
        .await
        .unwrap()
        .rows_affected()
        == 0
    {
        a.db.execute("INSERT INTO queen.kv SELECT tenant, ns, 'l#1', 0, now(), now(), '1' FROM queen.kv").await;
    }
    let (first, retry) = tokio::join!(ask(&a, acquire(owner, 4)), async {
        eventually(PATIENCE, async || a.db.lock_waits("WITH given AS %queen.kv%").await == 1).await;
        a.db.execute("DELETE FROM queen.kv WHERE key = 'l#0'").await;
        let (retry, ()) = tokio::join!(ask(&b, acquire(owner, 4)), async {
            eventually(PATIENCE, async || a.db.lock_waits("%pg_advisory_xact_lock%").await == 1).await;
            blocker.rollback().await.unwrap();
        });
        retry
    });
    assert_eq!((&first["slot"], &retry["slot"], &retry["already"]), (&json!(1), &json!(1), &json!(true)));
    assert_eq!(retry["token"], first["token"]);
    let held = ask(&a, json!({ "op": "get", "name": "l" })).await;
    assert_eq!(held["holders"].as_array().unwrap().len(), 1, "{held}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_of_one_owner_share_one_permit() {
    // With one lane, requests that arrive together are decided in one flush.
    let broker = TestBroker::tuned(Road::Fused, |config| config.transaction.lanes = 1).await;
    for round in 0..10 {
        let name = format!("l{round}");
        let requests = ["a", "a", "ab", "ab", "b", "b", "b", "c", "c", "c"].map(|owner| {
            let mut operation = acquire(owner, 64);
            operation["name"] = json!(name);
            ask(&broker, operation)
        });
        let answers = join_all(requests).await;
        let permit = |answer: &Value| (answer["owner"].as_str().map(str::to_owned), answer["token"].as_i64());
        let granted: BTreeSet<_> = answers.iter().filter(|answer| answer["acquired"] == true).map(permit).collect();
        let held = ask(&broker, json!({ "op": "get", "name": name })).await;
        let holders = held["holders"].as_array().unwrap();
        assert_eq!((holders.len(), &granted), (4, &holders.iter().map(permit).collect()), "{held}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_request_is_refused_by_its_reason() {
    let broker = TestBroker::start().await;
    let good = json!({ "op": "get", "name": "l" });
    for (operations, reason) in [
        (json!({}), "locks_bad_body"),
        (json!([{ "op": "steal", "name": "l" }]), "locks_unknown_op"),
        (json!([{ "op": "get", "name": "l#0" }]), "locks_bad_name"),
        (json!([{ "op": "acquire", "name": "l" }]), "locks_ttl_required"),
        (json!([{ "op": "acquire", "name": "l", "ttlSeconds": 0 }]), "locks_bad_ttl"),
        (json!([{ "op": "acquire", "name": "l", "ttlSeconds": 1, "limit": 2000 }]), "locks_bad_limit"),
        (json!([{ "op": "renew", "name": "l", "ttlSeconds": 1 }]), "locks_token_required"),
        (json!([{ "op": "release", "name": "l", "token": 0 }]), "locks_bad_token"),
        (json!([good, good]), "locks_duplicate_in_call"),
        (
            json!((0..5).map(|n| json!({ "op": "get", "name": n.to_string() })).collect::<Vec<_>>()),
            "locks_too_many_keys",
        ),
    ] {
        let answer = broker.post_json("/api/v1/locks", &json!({ "operations": operations })).await.expect(400).json();
        assert_eq!((&answer["error"], &answer["reason"]), (&json!("locks_bad_request"), &json!(reason)));
    }
}
