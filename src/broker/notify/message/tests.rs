//! Tests the size and the wire format of notifications.

use futures_util::FutureExt;

use super::*;
use crate::broker::ack::pacing::relay::{IDS_MAX, REPORTS_PER_MESSAGE};

fn largest_assignment() -> Assignment {
    Assignment(i32::MAX, i64::MAX, Some(Uuid::max().into()))
}

#[test]
fn no_number_of_assignments_makes_a_notification_too_large() {
    let outbox = Outbox::new(Uuid::nil());
    let append = |nth| Appended { queue: QueueId(1), partition: PartitionId(i64::MAX - nth), is_new: false };
    let appended = (0..300).map(|nth| (append(nth), vec![largest_assignment(); nth as usize])).collect();
    outbox.enqueue_appended(appended, Urgency::Urgent);
    let sent =
        outbox.take(&[largest_assignment(); 300], || vec![DemandReport(i32::MAX, i32::MAX, Some(u16::MAX)); 300]);
    assert_eq!(sent.len() as u64, outbox.last_number.load(Ordering::Relaxed));
}

#[test]
fn a_routine_release_becomes_urgent_when_another_broker_appends_to_its_partition() {
    let outbox = Outbox::new(Uuid::nil());
    outbox.enqueue_released(GroupId(1), PartitionId(7), Release::Finished(Some(LeaseMark(3))), Urgency::Routine);
    for (partition, is_urgent) in [(6, false), (8, false), (7, true)] {
        outbox.hurry_releases(&[Appended { queue: QueueId(1), partition: PartitionId(partition), is_new: false }]);
        assert_eq!(outbox.filled(Urgency::Urgent).now_or_never().is_some(), is_urgent, "{partition}");
    }
}

#[test]
fn the_largest_ack_reports_fit_beside_other_hints() {
    let report = AckReport {
        lease: Uuid::max(),
        acked: u32::MAX,
        age_ms: u32::MAX,
        ids: vec![u32::MAX; IDS_MAX],
        is_over: true,
        is_late: true,
        has_failed: true,
    };
    let outbox = Outbox::new(Uuid::nil());
    outbox.enqueue_with(Notification::Beat, Details { acks: vec![report; REPORTS_PER_MESSAGE], ..Details::default() });
    assert_eq!(outbox.take(&[largest_assignment(); HINTS_ATTACHED_MAX], Vec::new).len(), 1);
}

#[test]
fn details_are_optional_fields_beside_an_unchanged_notification() {
    let mut json = serde_json::json!({ "from": Uuid::nil(), "number": 1, "word": { "GroupsChanged": [7] } });
    let mut envelope = Envelope::read(&json.to_string()).unwrap();
    assert_eq!(envelope.details, Details::default());
    envelope.details = Details { leases: vec![Some(3)], ..Details::default() };
    json["leases"] = serde_json::json!([3]);
    assert_eq!(serde_json::to_value(&envelope).unwrap(), json);
}

#[test]
fn every_notification_round_trips_and_fits_the_payload() {
    for word in [
        Notification::Hello,
        Notification::Beat,
        Notification::Landed(i32::MAX, vec![i64::MAX; PARTITIONS_PER_MESSAGE]),
        Notification::LandedWidely(1),
        Notification::Released(i32::MAX, vec![i64::MAX; LEASES_PER_MESSAGE]),
        Notification::Returned(i32::MAX, i64::MAX, u64::MAX),
        Notification::Emptied(vec![i32::MAX; GROUPS_PER_MESSAGE]),
        Notification::Configured(WireQueueName::Default("q".repeat(1024))),
        Notification::Deleted(WireQueueName::Of(Uuid::max(), "\"".repeat(1024)), 2),
        Notification::GroupsChanged(vec![i32::MAX; GROUPS_PER_MESSAGE]),
        Notification::CursorMoved(i32::MAX, i32::MAX, i64::MAX),
        Notification::SwitchTurned(u64::MAX),
        Notification::SwitchesRead(Uuid::max(), u64::MAX),
    ] {
        let leases = if matches!(word, Notification::Released(..)) { LEASES_PER_MESSAGE } else { 0 };
        let subscribers = Vec::from_iter(
            matches!(word, Notification::GroupsChanged(_)).then(|| Subscriber::of(TenantId::DEFAULT, "g")),
        );
        let (offered, waiting) = (vec![largest_assignment(); HINTS_ATTACHED_MAX], vec![DemandReport(1, 1, None)]);
        let details =
            Details { leases: vec![Some(u32::MAX); leases], subscribers, offered, waiting, ..Details::default() };
        let envelope = Envelope { from: Uuid::nil(), number: u64::MAX, word: word.clone(), details };
        let text = serde_json::to_string(&envelope).unwrap();
        assert!(text.len() <= PAYLOAD_BYTES_MAX, "{}", text.len());
        let read = Envelope::read(&text).unwrap();
        assert_eq!((read.word, read.details), (word, envelope.details));
    }
}
