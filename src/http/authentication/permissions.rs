//! Permissions, which limit a token to certain queues and consumer groups. See `docs/operate/tokens.md`.
//!
//! A permission is a string such as `push:orders`, `consume:orders/mail` or `manage:mail.*`. It stands where a role does, so an
//! identity provider can issue it as a scope, and a broker that knows no permissions sees a token without a role.

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64;

use crate::ids::{NAME_BYTES_MAX, QUEUE_MODE_GROUP};

/// The most permissions that a token may have. A check compares a name with each of them.
pub const PERMISSIONS_MAX: usize = 256;

/// The characters that have a meaning in a permission, and those that an OAuth scope cannot contain.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'\\').add(b'%').add(b'/').add(b'*');

#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum InvalidPermission {
    #[error("a permission is push:QUEUE, consume:QUEUE/GROUP, consume:QUEUE for the default group, or manage:QUEUE")]
    Action,
    #[error("a name is empty")]
    Empty,
    #[error("a name is longer than {NAME_BYTES_MAX} bytes")]
    TooLong,
    #[error("* can only end a name; write %2A for a star that is part of it")]
    Star,
    #[error("only consume takes a group, after one slash; write %2F for a slash that is part of a name")]
    Slash,
    #[error("write white space in a name percent-encoded, such as %20 for a space")]
    Space,
    #[error("% must begin the percent-encoding of UTF-8 text; write %25 for a percent sign")]
    Escape,
}

/// One name, or all names with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pattern {
    text: Box<str>,
    is_prefix: bool,
}

impl Pattern {
    /// Returns the narrowest pattern that can be written for this name.
    pub fn name(name: &str) -> Pattern {
        let text = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        Pattern { text: text.into(), is_prefix: text.is_empty() || text.len() < name.len() }
    }

    pub fn prefix(prefix: &str) -> Pattern {
        Pattern { is_prefix: true, ..Pattern::name(prefix) }
    }

    fn parse(written: &str) -> Result<Pattern, InvalidPermission> {
        let (encoded, is_prefix) = written.strip_suffix('*').map_or((written, false), |prefix| (prefix, true));
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        let faults = [
            (written.is_empty(), InvalidPermission::Empty),
            (encoded.contains('/'), InvalidPermission::Slash),
            (encoded.contains(char::is_whitespace), InvalidPermission::Space),
            (encoded.contains('*'), InvalidPermission::Star),
            (!encoded.split('%').skip(1).all(is_escape), InvalidPermission::Escape),
        ];
        if let Some((_, fault)) = faults.into_iter().find(|(applies, _)| *applies) {
            return Err(fault);
        }
        let text = percent_decode_str(encoded).decode_utf8().map_err(|_| InvalidPermission::Escape)?;
        if text.len() > NAME_BYTES_MAX {
            return Err(InvalidPermission::TooLong);
        }
        Ok(Pattern { text: text.into(), is_prefix })
    }

    fn matches(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&*self.text) } else { *self.text == *name }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", utf8_percent_encode(&self.text, ESCAPED), if self.is_prefix { "*" } else { "" })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    Push(Pattern),
    /// Holds the queues, and the consumer groups.
    Consume(Pattern, Pattern),
    Manage(Pattern),
}

impl FromStr for Permission {
    type Err = InvalidPermission;

    fn from_str(text: &str) -> Result<Permission, InvalidPermission> {
        match text.split_once(':') {
            Some(("push", queue)) => Ok(Permission::Push(Pattern::parse(queue)?)),
            Some(("manage", queue)) => Ok(Permission::Manage(Pattern::parse(queue)?)),
            Some(("consume", names)) => {
                let (queue, group) = names.split_once('/').unwrap_or((names, QUEUE_MODE_GROUP));
                Ok(Permission::Consume(Pattern::parse(queue)?, Pattern::parse(group)?))
            }
            _ => Err(InvalidPermission::Action),
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Permission::Push(queue) => write!(f, "push:{queue}"),
            Permission::Consume(queue, group) if !group.is_prefix && group.matches(QUEUE_MODE_GROUP) => {
                write!(f, "consume:{queue}")
            }
            Permission::Consume(queue, group) => write!(f, "consume:{queue}/{group}"),
            Permission::Manage(queue) => write!(f, "manage:{queue}"),
        }
    }
}

/// What a request does to one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action<'a> {
    Push,
    /// Holds the name of the consumer group.
    Consume(&'a str),
    Manage,
}

impl Action<'_> {
    /// Returns the narrowest permission that allows this action on the queue.
    pub fn permission(self, queue: &str) -> Permission {
        match self {
            Action::Push => Permission::Push(Pattern::name(queue)),
            Action::Consume(group) => Permission::Consume(Pattern::name(queue), Pattern::name(group)),
            Action::Manage => Permission::Manage(Pattern::name(queue)),
        }
    }
}

/// The permissions of one token, sorted and without repeats.
#[derive(Clone, Debug, Default)]
pub struct Permissions(Vec<Permission>);

impl Permissions {
    /// Reads the permissions among a token's roles and scopes, of which the others may be meant for other services. Returns
    /// `None` if there are too many.
    pub fn among<'a>(texts: impl Iterator<Item = &'a str>) -> Option<Permissions> {
        let mut permissions: Vec<Permission> = texts.filter_map(|text| text.parse().ok()).collect();
        permissions.sort_unstable();
        permissions.dedup();
        (permissions.len() <= PERMISSIONS_MAX).then_some(Permissions(permissions))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn texts(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }

    pub fn allow(&self, action: Action<'_>, queue: &str) -> bool {
        self.0.iter().any(|permission| match (permission, action) {
            (Permission::Push(queues), Action::Push) | (Permission::Manage(queues), Action::Manage) => {
                queues.matches(queue)
            }
            (Permission::Consume(queues, groups), Action::Consume(group)) => {
                queues.matches(queue) && groups.matches(group)
            }
            _ => false,
        })
    }

    /// Whether any permission applies to the queue.
    pub fn concern(&self, queue: &str) -> bool {
        self.0.iter().any(|permission| match permission {
            Permission::Push(queues) | Permission::Consume(queues, _) | Permission::Manage(queues) => {
                queues.matches(queue)
            }
        })
    }

    /// Whether one permission manages every queue whose name starts with `prefix`.
    pub fn manage_all(&self, prefix: &str) -> bool {
        self.0
            .iter()
            .any(|held| matches!(held, Permission::Manage(queues) if queues.is_prefix && queues.matches(prefix)))
    }

    /// The subject of a token that names none. Timers belong to their subject, so such a token would otherwise share them with
    /// every other producer that has no subject. Brokers of all versions must compute the same text.
    pub fn subject(&self) -> Box<str> {
        format!("token-{:016x}", xxh3_64(self.texts().join(" ").as_bytes())).into()
    }
}
