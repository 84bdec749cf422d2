//! Support for the statements that are kept in `.sql` files next to their modules.
//!
//! Each file holds one complete statement, with a header that names its parameters. To try one in psql, put
//! `PREPARE name (the parameter types) AS` in front of it, and `\set` the variables that its `\if` lines name.

use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArguments, PgBindIterExt, PgHasArrayType, PgRow};
use sqlx::{Arguments, Column, Decode, Encode, Postgres, Row, Type};

use crate::store::Connection;

/// The capacity of new [`Parameters`]: their number, and the bytes that they need besides their rows.
const PARAMETERS_USUAL: usize = 20;
const HEADER_BYTES: usize = 24 * PARAMETERS_USUAL;

/// The statement in the file `sql/$name.sql` next to the calling module, as a `&'static str`. The text is compacted
/// once, because sqlx hashes it on every execution.
macro_rules! sql_file {
    ($name:literal) => {{
        static TEXT: std::sync::LazyLock<String> = std::sync::LazyLock::new(|| {
            $crate::store::statement::compact(include_str!(concat!("sql/", $name, ".sql")))
        });
        TEXT.as_str()
    }};
}
pub(super) use sql_file;

/// Removes the comments and redundant whitespace outside of string literals.
pub(super) fn compact(sql: &str) -> String {
    let (mut text, mut chars) = (String::new(), sql.chars().peekable());
    let (mut is_quoted, mut has_gap) = (false, false);
    while let Some(next) = chars.next() {
        if !is_quoted && next == '-' && chars.peek() == Some(&'-') {
            has_gap = chars.any(|skipped| skipped == '\n');
        } else if !is_quoted && next.is_whitespace() {
            has_gap = true;
        } else {
            if std::mem::take(&mut has_gap) && next != ')' && !text.is_empty() && !text.ends_with('(') {
                text.push(' ');
            }
            text.push(next);
            is_quoted ^= next == '\'';
        }
    }
    text
}

/// Evaluates the lines `\if :name`, `\else` and `\endif` as psql would with these variables. Any other directive stays in
/// the text, where PostgreSQL rejects it.
pub(super) fn variant(sql: &str, variables: &[(&str, bool)]) -> String {
    let value_of = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
    let mut conditions: Vec<bool> = Vec::new();
    let mut lines = Vec::new();
    for line in sql.lines().map(str::trim) {
        match (line, line.strip_prefix("\\if :").and_then(value_of), conditions.last_mut()) {
            (_, Some(value), _) => conditions.push(value),
            ("\\else", _, Some(innermost)) => *innermost = !*innermost,
            ("\\endif", _, Some(_)) => conditions.truncate(conditions.len() - 1),
            _ if line.starts_with('\\') => lines.push(line),
            _ => lines.extend(conditions.iter().all(|holds| *holds).then_some(line)),
        }
    }
    lines.join("\n")
}

/// The parameters of a frequent statement. Unlike `Query::bind`, this encodes arrays directly from iterators, and does not
/// move the query for each parameter.
pub(super) struct Parameters {
    arguments: PgArguments,
    error: Option<BoxDynError>,
}

impl Parameters {
    /// Reserves `row_bytes` for the elements of all arrays, so that the buffer need not grow.
    pub(super) fn with_capacity(row_bytes: usize) -> Parameters {
        let mut arguments = PgArguments::default();
        arguments.reserve(PARAMETERS_USUAL, HEADER_BYTES + row_bytes);
        Parameters { arguments, error: None }
    }

    pub(super) fn value<'q>(&mut self, value: impl Encode<'q, Postgres> + Type<Postgres>) -> &mut Parameters {
        if let Err(error) = Arguments::add(&mut self.arguments, value) {
            self.error = Some(error);
        }
        self
    }

    pub(super) fn array<'q, T>(&mut self, elements: impl Iterator<Item = T>) -> &mut Parameters
    where
        T: Encode<'q, Postgres> + Type<Postgres> + PgHasArrayType,
    {
        self.value(elements.bind_iter())
    }

    /// Returns the encoded parameters, or the error if one of them could not be encoded.
    pub(super) fn finish(self) -> Result<PgArguments, sqlx::Error> {
        self.error.map_or(Ok(self.arguments), |error| Err(sqlx::Error::Encode(error)))
    }

    /// Runs `sql` with these parameters.
    pub(super) async fn fetch<R: PositionalRow>(
        self,
        sql: &'static str,
        connection: &mut Connection,
    ) -> Result<Vec<R>, sqlx::Error> {
        connection.fetch_decoded(sql, self.finish()?, |row| R::decode_at(row, 0)).await
    }
}

/// A struct whose fields are consecutive columns of a result row. Declare one with [`positional_row!`].
pub(super) trait PositionalRow: Sized {
    const COLUMNS: &[&str];

    /// Decodes the columns that start at the index `first`.
    fn decode_at(row: &PgRow, first: usize) -> Result<Self, sqlx::Error>;

    /// Decodes the last columns of the row.
    fn decode_last(row: &PgRow) -> Result<Self, sqlx::Error> {
        Self::decode_at(row, row.len().saturating_sub(Self::COLUMNS.len()))
    }
}

/// Declares a struct that is decoded by column position, which saves the hash lookup per column that `derive(FromRow)`
/// performs. Debug builds check that each column has the name and type of its field.
macro_rules! positional_row {
    ($(#[$meta:meta])* struct $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)+ }) => {
        $(#[$meta])*
        struct $name {
            $($(#[$field_meta])* $field: $type,)+
        }

        impl $crate::store::statement::PositionalRow for $name {
            const COLUMNS: &[&str] = &[$(stringify!($field)),+];

            fn decode_at(row: &sqlx::postgres::PgRow, mut index: usize) -> Result<Self, sqlx::Error> {
                Ok($name { $($field: $crate::store::statement::next_column(row, &mut index, stringify!($field))?,)+ })
            }
        }

        impl sqlx::FromRow<'_, sqlx::postgres::PgRow> for $name {
            fn from_row(row: &sqlx::postgres::PgRow) -> Result<Self, sqlx::Error> {
                $crate::store::statement::PositionalRow::decode_at(row, 0)
            }
        }
    };
}
pub(super) use positional_row;

/// Decodes the result of a statement that serves `count` requests, and returns at most one row for each. The first
/// column is the request's number, as `WITH ORDINALITY` gives it.
pub(super) fn by_ordinal<T>(
    rows: Vec<PgRow>,
    count: usize,
    decode: impl Fn(&PgRow) -> Result<T, sqlx::Error>,
) -> Result<Vec<Option<T>>, sqlx::Error> {
    let mut results: Vec<Option<T>> = (0..count).map(|_| None).collect();
    for row in rows {
        let ordinal: i64 = row.try_get(0)?;
        if let Some(result) = usize::try_from(ordinal - 1).ok().and_then(|nth| results.get_mut(nth)) {
            *result = Some(decode(&row)?);
        }
    }
    Ok(results)
}

/// Decodes the column at `index`, and advances the index.
pub(super) fn next_column<'r, T>(row: &'r PgRow, index: &mut usize, name: &str) -> Result<T, sqlx::Error>
where
    T: Decode<'r, Postgres> + Type<Postgres>,
{
    debug_assert_eq!(row.columns().get(*index).map(Column::name), Some(name));
    *index += 1;
    if cfg!(debug_assertions) { row.try_get(*index - 1) } else { row.try_get_unchecked(*index - 1) }
}
