//! The pause of one queue.

use serde_json::json;

use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually};

async fn switch(client: &Client, to: &str) {
    client.post(&format!("/api/v1/resources/queues/shop.q/{to}"), "").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_pop_gets_anything_until_another_broker_ends_the_pause() {
    let broker = TestBroker::start().await;
    broker.push_ids("shop.q", "p", ["a"]).await;
    let again = Pop::partition("shop.q", "p").group("again").all();
    let leased = broker.pop(&again).await;
    switch(&broker, "pause").await;
    broker.configure("shop.q", json!({"namespace": "shop"})).await;
    assert!(broker.ack("again", leased.items("retry")).await[0].success);
    let pops = [
        again,
        Pop::queue("shop.q").group("any").all(),
        Pop::queue("shop.q").group("new"),
        Pop::partition("shop.q", "p").group("new-by-name"),
        Pop::partition("shop.q", "p").group("auto").all().auto_ack(),
        Pop::partition("shop.q", "p").group("newest").all().set("conflation", true),
        Pop::discover().set("namespace", "shop").group("label").all(),
    ];
    for pop in &pops {
        let reply = broker.pop_reply(pop).await;
        assert!(reply.status == 204 || reply.expect(200).json()["messages"] == json!([]), "{}", pop.target());
    }
    assert_eq!(broker.push_ids("shop.q", "p", ["b"]).await[0].status, "queued");
    let other = broker.another().await;
    assert!(other.pop(&pops[1]).await.is_empty());
    assert!(other.get("/api/v1/resources/queues/shop.q").await.json()["pausedAt"].is_string());

    let waiting = pops.map(|pop| pop.wait_ms(25_000));
    let resume = async {
        eventually(PATIENCE, async || broker.parked() == waiting.len()).await;
        switch(&other, "resume").await;
    };
    let (popped, ()) = tokio::join!(futures_util::future::join_all(waiting.iter().map(|pop| broker.pop(pop))), resume);
    for (pop, popped) in waiting.iter().zip(popped) {
        assert_eq!(popped.ids().last(), Some(&"b"), "{}", pop.target());
    }
}
