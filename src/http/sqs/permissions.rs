//! `AddPermission` and `RemovePermission`. They edit the attribute `Policy`, which the broker does not enforce.

use serde_json::{Value, json};

use super::attributes::{POLICY, TEXT_BYTES_MAX, object};
use super::call::{Call, SqsQueue, arn};
use super::error::{Fault, SqsResult, invalid_value};
use super::wire::is_identifier;
use super::wire::output::Output;

const ACTIONS_MAX: usize = 7;

pub async fn add(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    let label = call.params().required("Label")?.to_owned();
    let (accounts, actions) =
        (call.params().required_texts("AWSAccountIds")?, call.params().required_texts("Actions")?);
    if !is_identifier(&label) {
        return Err(invalid_value("Label", &label, "Must have 1 to 80 letters, digits, hyphens or underscores."));
    }
    if actions.len() > ACTIONS_MAX {
        return Err(Fault::OverLimit
            .because(format!("{} Actions were found, maximum allowed is {ACTIONS_MAX}.", actions.len())));
    }
    let principals = one_or_many(accounts.iter().map(|account| format!("arn:aws:iam::{account}:root")).collect());
    let actions = one_or_many(actions.iter().map(|action| format!("SQS:{action}")).collect());
    let statement = json!({"Sid": label, "Effect": "Allow", "Principal": {"AWS": principals}, "Action": actions,
                           "Resource": arn(&call.state, &queue.row.name)});
    edit_statements(call, &queue, move |statements| {
        if statements.iter().any(|statement| statement["Sid"] == label) {
            return Err(invalid_value("Label", &label, "Already exists."));
        }
        statements.push(statement);
        Ok(())
    })
    .await
}

pub async fn remove(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    let label = call.params().required("Label")?.to_owned();
    edit_statements(call, &queue, move |statements| {
        let found = statements.iter().position(|statement| statement["Sid"] == label);
        statements.remove(found.ok_or_else(|| invalid_value("Label", &label, "The policy has no such label."))?);
        Ok(())
    })
    .await
}

fn one_or_many(mut values: Vec<String>) -> Value {
    if values.len() == 1 { values.pop().into() } else { values.into() }
}

async fn edit_statements(
    call: &Call,
    queue: &SqsQueue,
    edit: impl FnOnce(&mut Vec<Value>) -> SqsResult<()> + Send + 'static,
) -> SqsResult<()> {
    let id = format!("{}/SQSDefaultPolicy", arn(&call.state, &queue.row.name));
    call.edit(queue, move |profile, _, _| {
        let stored = profile.attributes.remove(POLICY).and_then(|text| object(&text));
        let mut policy = stored.unwrap_or_else(|| Output::of("Version", "2008-10-17").with("Id", id).0);
        let mut statements = match policy.get_mut("Statement").map(Value::take) {
            Some(Value::Array(statements)) => statements,
            single => single.into_iter().filter(Value::is_object).collect(),
        };
        edit(&mut statements)?;
        if statements.is_empty() {
            return Ok(());
        }
        policy.insert("Statement".to_owned(), statements.into());
        let text = Value::Object(policy).to_string();
        if text.len() > TEXT_BYTES_MAX {
            return Err(Fault::OverLimit.because(format!("The policy would exceed {TEXT_BYTES_MAX} bytes.")));
        }
        profile.attributes.insert(POLICY.to_owned(), text);
        Ok(())
    })
    .await
}
