//! Finds the scans for which the planner had a choice, from their conditions and the definitions of the indexes. The
//! result does not depend on the statistics, nor on which index was chosen.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::harness::Database;

#[derive(Debug, sqlx::FromRow)]
struct Index {
    name: String,
    relation: String,
    keys: Vec<String>,
    predicate: String,
}

#[derive(Debug, Default)]
pub(super) struct Indexes(Vec<Index>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    InList,
    Range,
    IsNull,
}

/// Removes the parentheses around a whole expression, and a cast that only changes the collation.
fn bare(expression: &str) -> &str {
    let text = expression.trim();
    let text = text.strip_suffix("::text").filter(|rest| rest.ends_with(')')).unwrap_or(text);
    match text.strip_circumfix('(', ')') {
        Some(inner) if depths(inner).all(|(_, depth)| depth >= 0) => bare(inner),
        _ => text,
    }
}

/// The depth of parentheses at each byte.
pub(super) fn depths(text: &str) -> impl Iterator<Item = (usize, i32)> {
    let (mut depth, mut is_quoted) = (0, false);
    text.bytes().enumerate().map(move |(at, byte)| {
        is_quoted ^= byte == b'\'';
        depth += i32::from(!is_quoted) * (i32::from(byte == b'(') - i32::from(byte == b')'));
        (at, depth + i32::from(is_quoted))
    })
}

fn split_outside_parentheses<'a>(text: &'a str, separator: &str) -> Option<(&'a str, &'a str)> {
    let (at, _) =
        depths(text).find(|&(at, depth)| depth == 0 && text.as_bytes()[at..].starts_with(separator.as_bytes()))?;
    Some((&text[..at], &text[at + separator.len()..]))
}

fn conjuncts(condition: &str) -> Vec<&str> {
    match split_outside_parentheses(bare(condition), " AND ") {
        Some((first, rest)) => [conjuncts(first), conjuncts(rest)].concat(),
        None => [bare(condition)].into_iter().filter(|text| !text.is_empty()).collect(),
    }
}

/// How an index on `key` can use this condition, if at all.
fn comparison(conjunct: &str, key: &str) -> Option<Comparison> {
    for (test, kind) in [(" IS NULL", Comparison::IsNull), (" IS NOT NULL", Comparison::Range)] {
        if conjunct.strip_suffix(test).is_some_and(|tested| bare(tested) == key) {
            return Some(kind);
        }
    }
    let split = |operator| Some((operator, split_outside_parentheses(conjunct, operator)?));
    let (operator, (left, right)) = [" = ", " < ", " <= ", " > ", " >= "].into_iter().find_map(split)?;
    let is_key = |side: &str| bare(side) == key || side.starts_with(&format!("ROW({key},"));
    let mentions_key =
        |side: &str| side.split(|c: char| !c.is_alphanumeric() && !"_.".contains(c)).any(|word| word == key);
    let compares_key = is_key(left) && !mentions_key(right) || is_key(right) && !mentions_key(left);
    if !compares_key || right.starts_with("ALL ") {
        return None;
    }
    Some(match operator {
        _ if right.starts_with("ANY ") => Comparison::InList,
        " = " => Comparison::Equal,
        _ => Comparison::Range,
    })
}

fn compares(conditions: &[&str], key: &str, kinds: &[Comparison]) -> bool {
    conditions.iter().filter_map(|condition| comparison(condition, key)).any(|kind| kinds.contains(&kind))
}

impl Index {
    fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|key| bare(key))
    }

    /// A partial index needs no condition on its first key, because the planner may read all of it.
    fn accepts(&self, conditions: &[&str]) -> bool {
        let strict = [Comparison::Equal, Comparison::InList, Comparison::Range];
        let is_implied = |part: &str| {
            conditions.contains(&part)
                || part.strip_suffix(" IS NOT NULL").is_some_and(|tested| compares(conditions, bare(tested), &strict))
        };
        match self.predicate.is_empty() {
            true => conditions.iter().any(|condition| comparison(condition, bare(&self.keys[0])).is_some()),
            false => conjuncts(&self.predicate).into_iter().all(is_implied),
        }
    }

    /// The keys in sorted order, if each of them is compared with one value.
    fn exact_keys(&self, conditions: &[&str]) -> Option<Vec<&str>> {
        let mut keys: Vec<&str> = self.keys().collect();
        keys.sort_unstable();
        keys.iter().all(|key| compares(conditions, key, &[Comparison::Equal])).then_some(keys)
    }
}

impl Indexes {
    pub(super) async fn of(db: &Database) -> Indexes {
        let sql = "SELECT c.relname::text AS name, t.relname::text AS relation, coalesce(pg_get_expr(indpred, indrelid), '') AS predicate,
              ARRAY (SELECT pg_get_indexdef(indexrelid, n, false) FROM generate_series(1, indnkeyatts) n) AS keys
            FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_class t ON t.oid = indrelid";
        Indexes(sqlx::query_as(sql).fetch_all(&db.pool).await.unwrap())
    }

    pub(super) fn first_key(&self, index: &str) -> &str {
        bare(&self.0.iter().find(|found| found.name == index).unwrap_or_else(|| panic!("no index {index}")).keys[0])
    }

    /// Describes what else the planner could have done at this node of a plan.
    pub(super) fn choices(&self, node: &Value) -> Vec<String> {
        let text = |key: &str| node[key].as_str().unwrap_or_default();
        if text("Node Type") == "Sort" {
            return self.sorting_by_index(node).into_iter().collect();
        }
        // A plan leaves out the conditions that the predicate of its index implies.
        let predicate =
            self.0.iter().find(|index| index.name == text("Index Name")).map_or("", |index| &index.predicate);
        let conditions = [text("Index Cond"), text("TID Cond"), text("Filter"), predicate].map(conjuncts).concat();
        self.choices_among(text("Relation Name"), &conditions)
    }

    /// Describes the choices that the planner has if it reads the table with all of these conditions.
    pub(super) fn choices_among(&self, table: &str, conditions: &[&str]) -> Vec<String> {
        let fitting: Vec<_> =
            self.0.iter().filter(|index| index.relation == table && index.accepts(conditions)).collect();
        // Two indexes on the same keys find the same rows.
        let mut ways: BTreeMap<_, _> = fitting
            .iter()
            .map(|index| (index.exact_keys(conditions).unwrap_or(vec![&*index.name]), &*index.name))
            .collect();
        ways.extend(conditions.iter().find_map(|condition| comparison(condition, "ctid")).map(|_| (vec![], "ctid")));
        let (names, mut choices) = (ways.into_values().collect::<Vec<_>>(), Vec::new());
        if names.len() > 1 {
            choices.push(format!("{} all fit {}", names.join(", "), conditions.join(" AND ")));
        }
        for index in fitting {
            let unbound = index.keys().skip(1).find(|key| !compares(conditions, key, &[Comparison::Equal]));
            let listed = unbound.filter(|key| compares(conditions, key, &[Comparison::InList]));
            choices.extend(listed.map(|key| format!("{} may ignore the list for {key}", index.name)));
        }
        choices
    }

    /// Instead of sorting the rows of one index, the planner can read all of another one that has the wanted order.
    fn sorting_by_index(&self, sort: &Value) -> Option<String> {
        let scan = &sort["Plans"][0];
        let (table, first) = (scan["Relation Name"].as_str()?, sort["Sort Key"][0].as_str()?.split(' ').next()?);
        let key = first.rsplit('.').next().filter(|_| !first.starts_with('('))?;
        let sorted = self.0.iter().find(|index| {
            index.relation == table
                && index.predicate.is_empty()
                && index.keys[0] == key
                && scan["Index Name"] != *index.name
        })?;
        (!super::chosen::is_small(table)).then(|| format!("{} has the order of {first}", sorted.name))
    }
}

#[test]
fn the_indexes_of_0_6_0_leave_the_planner_a_choice() {
    let index = |name: &str, keys: &[&str], predicate: &str| Index {
        name: name.to_owned(),
        relation: "deliveries".to_owned(),
        keys: keys.iter().map(|&key| key.to_owned()).collect(),
        predicate: predicate.to_owned(),
    };
    let choices = |[group, partition]: [&str; 2], chosen: &str, condition: &str| {
        let indexes = Indexes(vec![
            index("by_due", &[group, partition, "due_at"], "(due_at IS NOT NULL)"),
            index("by_offset", &["partition_id", "group_id", "log_offset"], ""),
        ]);
        let found =
            indexes.choices(&json!({ "Relation Name": "deliveries", "Index Name": chosen, "Index Cond": condition }));
        found.iter().map(|choice| choice.split(" all fit").next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let (old, new) = (["group_id", "partition_id"], ["GREATEST(group_id)", "GREATEST(partition_id)"]);
    let due = |[group, partition]: [&str; 2]| {
        format!("(({group} = $1) AND ({partition} = c.partition_id) AND (due_at <= now()))")
    };
    assert_eq!(choices(old, "by_due", &due(old)), ["by_due, by_offset"]);
    assert_eq!(choices(old, "by_offset", &due(old)), ["by_due, by_offset"]);
    assert!(choices(new, "by_due", &due(new)).is_empty());
    assert!(choices(new, "by_offset", "((partition_id = $1) AND ((due_at > now()) IS TRUE))").is_empty());
    let listed = "((partition_id = $1) AND (group_id = $2) AND (log_offset = ANY ($3)))";
    assert_eq!(choices(new, "by_offset", listed), ["by_offset may ignore the list for log_offset"]);
}
