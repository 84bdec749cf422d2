//! `TagQueue`, `UntagQueue` and `ListQueueTags`.

use std::collections::BTreeMap;

use serde_json::Value;

use super::call::Call;
use super::error::{SqsResult, invalid, missing};
use super::wire::is_allowed_text;
use super::wire::output::Output;
use super::wire::params::Params;

const TAGS_MAX: usize = 50;

type Tags = BTreeMap<String, String>;

pub fn read(params: Params<'_>) -> SqsResult<Tags> {
    let mut tags = Tags::new();
    // Only `CreateQueue` in the JSON protocol has the name in lower case.
    for (key, value) in [params.members("tags", Value::as_str)?, params.members("Tags", Value::as_str)?].concat() {
        let fits = (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256;
        if !(fits && is_allowed_text(key) && is_allowed_text(value)) {
            return Err(invalid(
                "A tag's key must have 1 to 128 characters and its value at most 256, without control characters.",
            ));
        }
        tags.insert(key.to_owned(), value.to_owned());
    }
    check_count(&tags)?;
    Ok(tags)
}

fn check_count(tags: &Tags) -> SqsResult<()> {
    if tags.len() > TAGS_MAX { Err(invalid(format!("A queue can have at most {TAGS_MAX} tags."))) } else { Ok(()) }
}

pub async fn add(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    let tags = read(call.params())?;
    if tags.is_empty() {
        return Err(missing("Tags"));
    }
    call.edit(&queue, move |profile, _, _| {
        profile.tags.extend(tags);
        check_count(&profile.tags)
    })
    .await
}

pub async fn remove(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    let keys: Vec<String> = call.params().required_texts("TagKeys")?.into_iter().map(str::to_owned).collect();
    call.edit(&queue, move |profile, _, _| {
        profile.tags.retain(|key, _| !keys.contains(key));
        Ok(())
    })
    .await
}

pub async fn list(call: &Call) -> SqsResult<Output> {
    Ok(Output::of("Tags", Value::from_iter(call.queue().await?.profile.tags.clone())))
}
