//! Helpers for the console's HTML forms: parsing submissions, and rendering fields, errors and result notices.

use axum::http::StatusCode;
use maud::{Html, html};

use super::frame::PageResult;
use super::text::State;
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::extract::Query;

/// Parses the URL-encoded body of a submitted form.
pub fn submitted(body: &[u8]) -> ApiResult<Query> {
    Query::parse(Some(std::str::from_utf8(body).map_err(ApiError::bad_body)?))
}

pub fn required<'a>(query: &'a Query, key: &str) -> ApiResult<&'a str> {
    query.name(key)?.ok_or_else(|| ApiError::BadRequest(format!("The request must have the parameter {key}.")))
}

/// A notice that reports the result of an action at the top of a page.
pub fn outcome(state: State, text: &Html) -> Html {
    html! { p.note.outcome #outcome role="status" { span class={ "state " (state.into_str()) } { (text) } } }
}

/// A hidden field with the counts that a question or button names, for [`has_grown`]. `form` is needed outside the form.
pub fn shown_counts(counts: &[i64], form: Option<&str>) -> Html {
    html! { input type="hidden" name="shown" value=(counts.iter().map(i64::to_string).collect::<Vec<_>>().join(",")) form=[form]; }
}

/// Whether one of the current `counts` is larger than in the form's [`shown_counts`].
pub fn has_grown(form: &Query, counts: &[i64]) -> bool {
    form.text("shown").is_some_and(|shown| {
        let mut shown = shown.split(',').map(|count| count.parse::<i64>().ok());
        counts.iter().any(|count| Some(*count) > shown.next().flatten())
    })
}

/// Whether the user has answered a question with `sure=1`, and has not been shown less than the current `counts`.
pub fn is_confirmed(form: &Query, counts: &[i64]) -> bool {
    form.text("sure") == Some("1") && !has_grown(form, counts)
}

/// Limits a question to the `counts` that it names. A busy queue never stops growing, so a question that is repeated
/// because of [`has_grown`] says instead that it covers later arrivals.
pub fn question_limit(form: &Query, counts: &[i64]) -> Html {
    html! {
        @if has_grown(form, counts) {
            p.state.warn role="alert" { "Nothing was deleted, because more has arrived since the question. If you confirm now, whatever else arrives until then is deleted too." }
        } @else {
            (shown_counts(counts, None))
        }
    }
}

/// Sets status 400 on a page that shows a form again with its validation errors.
pub fn invalid(page: PageResult) -> PageResult {
    page.map(|mut response| {
        *response.status_mut() = StatusCode::BAD_REQUEST;
        response
    })
}

#[derive(Clone, Copy, Debug)]
pub enum Control {
    Line,
    /// A text area with this number of rows.
    Lines(u8),
    /// A drop-down list of `(value, label)` pairs.
    Choice(&'static [(&'static str, &'static str)]),
}

/// The validation errors of a form, by field name.
#[derive(Debug, Default)]
pub struct Errors(Vec<(&'static str, String)>);

impl Errors {
    /// Converts `result` to an `Option`, and records an `Err` as the error message of the form field `name`.
    pub fn check<T>(&mut self, name: &'static str, result: Result<T, String>) -> Option<T> {
        result.map_err(|error| self.0.push((name, error))).ok()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Renders a form field with its label, its help text `about`, and its validation error if it has one.
    pub fn field(&self, name: &str, label: &Html, control: Control, value: &str, about: &str) -> Html {
        let error = self.0.iter().find(|(field, _)| *field == name).map(|(_, error)| error);
        let (id, notes, is_invalid) = (format!("field-{name}"), format!("about-{name}"), error.map(|_| "true"));
        html! {
            div.field {
                label for=(id) { (label) }
                @match control {
                    Control::Line => {
                        input type="text" id=(id) name=(name) value=(value) autocomplete="off" spellcheck="false" aria-describedby=(notes) aria-invalid=[is_invalid];
                    }
                    Control::Lines(rows) => {
                        textarea id=(id) name=(name) rows=(rows) spellcheck="false" aria-describedby=(notes) aria-invalid=[is_invalid] { (value) }
                    }
                    Control::Choice(choices) => {
                        select id=(id) name=(name) aria-describedby=(notes) aria-invalid=[is_invalid] {
                            @for (choice, shown) in choices { option value=(choice) selected[*choice == value] { (shown) } }
                        }
                    }
                }
                div id=(notes) {
                    @if let Some(error) = error { p.error { (error) } }
                    p { (about) }
                }
            }
        }
    }
}

/// Reads a name that the user entered, checks its length and trims it.
pub fn typed_name<'a>(form: &'a Query, key: &str) -> Result<&'a str, String> {
    match form.name(key) {
        Ok(name) => Ok(name.unwrap_or_default().trim()),
        Err(_) => Err(format!("Use at most {} bytes and no NUL character.", crate::ids::NAME_BYTES_MAX)),
    }
}
