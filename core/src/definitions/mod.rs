//! Compares the schemas of the two clusters of an operation, object by object, and classifies each difference.
//!
//! Three snapshots show which cluster changed what: the schema at the conversion, and the current schemas of
//! the old and the new cluster. An object that neither cluster has changed since the conversion is equal, even
//! if the two majors print it differently. After a switchover there is a fourth snapshot: the publisher's
//! schema when it took over. What it changed before that, it changed as the subscriber.

pub mod accept;
mod details;
mod fit;
mod privileges;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};

use pgleap_proto::agent::{Definition, DefinitionPart, ObjectName};
use pgleap_proto::fleet;

use crate::plan::Side;

/// What a difference means for the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// A role can do more on the subscriber than on the publisher.
    Permissive,
    /// A type of the subscriber may change the values that are replicated into it.
    Lossy,
    /// Changed on the publisher but not on the subscriber, which needs the change.
    Missing,
    /// It is unknown which cluster changed it.
    Unexplained,
    /// Changed as maintenance; one cluster may then have values that the other cannot store.
    BlocksRollback,
    /// Changed as maintenance. Nothing has to be done.
    Maintenance,
    /// A type has another OID, which clients may have cached.
    OtherOid,
    /// A usual result of an upgrade, such as an updated extension.
    Notice,
}

impl Class {
    /// The name in `--json` output.
    pub fn name(self) -> &'static str {
        match self {
            // Released command lines ignore a class that they do not know.
            Class::Permissive | Class::Lossy | Class::Missing => "missing",
            Class::Unexplained => "unexplained",
            Class::BlocksRollback => "closes-way-back",
            Class::Maintenance => "maintenance",
            Class::OtherOid | Class::Notice => "notice",
        }
    }
}

/// The objects of one cluster at one time.
pub type Objects = HashMap<ObjectName, Definition>;

/// All objects in every state that matters.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct States {
    /// On the old cluster now.
    pub old: Objects,
    /// On the new cluster now.
    pub new: Objects,
    /// The earlier snapshots. None: they were not stored.
    pub earlier: Option<Earlier>,
    /// The major version of the old cluster.
    pub old_major: u32,
}

/// All objects at earlier times.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Earlier {
    /// At the conversion, as the old major prints them.
    pub old: Objects,
    /// At the conversion, as the new major prints them.
    pub new: Objects,
    /// On the write owner, when it took over. None: there was no switchover yet.
    pub takeover: Option<Objects>,
}

impl States {
    /// Names the objects that differ. It needs only the objects' digests.
    pub fn differing(&self) -> Vec<ObjectName> {
        let only_new = self.new.keys().filter(|object| !self.old.contains_key(object));
        let is_different = |object: &&ObjectName| {
            let digests = |of: &Objects| of.get(object).map(|one| [one.digest, one.normal_digest]);
            let exact = |of: &Objects| of.get(object).map(|definition| definition.digest);
            let is_unchanged = self.earlier.as_ref().is_some_and(|earlier| {
                exact(&self.old) == exact(&earlier.old) && exact(&self.new) == exact(&earlier.new)
            });
            if details::subject(object).is_some() {
                return exact(&self.old).zip(exact(&self.new)).is_some_and(|(old, new)| old != new);
            }
            !is_equal(digests(&self.old), digests(&self.new)) && !is_unchanged
        };
        let mut found: Vec<ObjectName> =
            self.old.keys().chain(only_new).filter(is_different).cloned().collect();
        found.sort_by(|a, b| (&a.database, &a.kind, &a.name).cmp(&(&b.database, &b.kind, &b.name)));
        found
    }

    /// Compares the parts of all objects. The result begins with what has to be done.
    pub fn compare(&self, writer: Side) -> Vec<Difference> {
        let only_new = self.new.keys().filter(|object| !self.old.contains_key(object));
        let objects = self.old.keys().chain(only_new);
        let mut all: Vec<Difference> = objects.flat_map(|object| self.differences(writer, object)).collect();
        all.sort_by_cached_key(|one| {
            let ObjectName { database, kind, name } = &one.object;
            (one.class, database.clone(), kind.clone(), name.clone())
        });
        all
    }
}

/// Whether two definitions are equal, by the digests of their exact and normal forms.
fn is_equal(one: Option<[u64; 2]>, other: Option<[u64; 2]>) -> bool {
    match (one, other) {
        (Some([exact, normal]), Some([other_exact, other_normal])) => {
            exact == other_exact || normal == other_normal
        }
        _ => one == other,
    }
}

/// What differs in one object, for one reason.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    /// The object.
    pub object: ObjectName,
    /// What it means.
    pub class: Class,
    /// The properties that differ.
    pub changes: Vec<fleet::Change>,
}

impl Difference {
    /// Whether a switchover is refused because of it.
    pub fn blocks_switchover(&self) -> bool {
        // The switchover itself replicates what the publisher changed in roles and the settings of databases.
        matches!(self.class, Class::Permissive | Class::Lossy)
            || matches!(self.class, Class::Missing | Class::Unexplained) && !self.object.database.is_empty()
    }

    /// Names the object and what differs in it.
    pub fn describe(&self) -> String {
        let ObjectName { database, kind, name } = &self.object;
        let place = if database.is_empty() { String::new() } else { format!(" in database \"{database}\"") };
        let what: Vec<&str> =
            self.changes.iter().map(|change| change.what.as_str()).filter(|what| !what.is_empty()).collect();
        let what = if what.is_empty() { String::new() } else { format!(": {}", what.join(", ")) };
        let class = match self.class {
            Class::Permissive => "more permissive on the subscriber: ",
            Class::Lossy => "the subscriber may have changed values: ",
            _ => "",
        };
        format!("{class}{kind} {name}{place}{what}")
    }

    /// The message for the command line.
    pub fn present(self, accept: String) -> fleet::Difference {
        let Difference { object: ObjectName { database, kind, name }, class, changes } = self;
        fleet::Difference { database, kind, name, class: class.name().to_owned(), changes, accept }
    }
}

/// The kinds of objects that define how replicated values are stored.
const TYPES: [&str; 3] = ["table", "type", "domain"];

/// What has a property, and its name.
type Key<'a> = (&'a str, &'a str);

/// The parts of an object, by what they describe.
struct Parts<'a>(HashMap<Key<'a>, &'a DefinitionPart>);

impl<'a> Parts<'a> {
    fn of(parts: &'a [DefinitionPart]) -> Parts<'a> {
        Parts(parts.iter().map(|part| (key(part), part)).collect())
    }

    fn get(&self, key: Key) -> Option<&'a DefinitionPart> {
        self.0.get(&key).copied()
    }

    fn text(&self, key: Key) -> Option<&'a str> {
        self.get(key).map(|part| part.text.as_str())
    }

    fn digest(&self, key: Key) -> Option<u64> {
        self.get(key).map(|part| part.digest)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn key(part: &DefinitionPart) -> Key<'_> {
    (&part.subject, &part.aspect)
}

/// One object on both clusters, now and earlier.
struct Compared<'a> {
    kind: &'a str,
    writer: Side,
    old_major: u32,
    /// pgleap was the last to change the subscriber's table.
    is_resynchronized: bool,
    /// The subscriber has another kind of type under this name.
    is_replaced: bool,
    /// The subjects that maintenance has changed on either cluster. None: the database has had no maintenance.
    maintained: Option<Vec<&'a str>>,
    old: Parts<'a>,
    new: Parts<'a>,
    /// At the conversion, and on the write owner when it took over.
    earlier: Option<(Parts<'a>, Parts<'a>, Option<Parts<'a>>)>,
}

impl<'a> Compared<'a> {
    fn now(&self, side: Side) -> &Parts<'a> {
        match side {
            Side::Old => &self.old,
            Side::New => &self.new,
        }
    }

    /// Whether maintenance explains the difference, also in an object that the application has created or renamed since.
    fn is_maintained(&self, key: Key) -> bool {
        let Some(maintained) = &self.maintained else { return false };
        let (subject, aspect) = key;
        let (old, new) = (self.old.get(key), self.new.get(key));
        let is_marked = maintained.contains(&subject) && !self.old.is_empty() && !self.new.is_empty();
        match (old, new) {
            (Some(old), Some(new)) if old.widthless_digest == new.widthless_digest => true,
            // Such as the default of a column, or the definition of an index that was replaced.
            _ if subject
                .split_once(' ')
                .is_some_and(|(_, name)| maintained.contains(&format!("{aspect} {name}").as_str())) =>
            {
                true
            }
            _ if subject.is_empty() => is_marked && ["type", "min", "max", "options"].contains(&aspect),
            (Some(old), Some(new)) => {
                is_marked && aspect == "type" && fit::is_widened(&old.text, &new.text, self.writer)
            }
            _ => {
                is_marked
                    && [&self.old, &self.new]
                        .map(|parts| parts.get((subject, "definition")))
                        .iter()
                        .flatten()
                        .count()
                        == 1
            }
        }
    }

    /// The class of one property, and why it endangers values. None: it is equal.
    fn classify(&self, key: Key) -> Option<(Class, String)> {
        let digests = |side| self.now(side).get(key).map(|one| [one.digest, one.normal_digest]);
        if is_equal(digests(Side::Old), digests(Side::New))
            || self.old_major < 16 && privileges::is_implied_by_createrole(key.0, &self.old, &self.new)
        {
            return None;
        }
        let quiet = |class| Some((class, String::new()));
        let Some((old, new, takeover)) = &self.earlier else { return quiet(Class::Unexplained) };
        let changed = |side| {
            let before = if side == Side::Old { old } else { new };
            self.now(side).digest(key) != before.digest(key)
        };
        let (writer, follower) = (self.writer, self.writer.other());
        if !changed(writer) && !changed(follower) {
            return None;
        }
        let since_takeover = match takeover {
            Some(before) => self.now(writer).digest(key) != before.digest(key),
            None => changed(writer),
        };
        // The subscriber got a privilege of its own, or cannot express the options of a membership.
        let (subscriber, publisher) = (self.now(follower), self.now(writer));
        let stays = match since_takeover {
            false => changed(follower),
            true => privileges::is_membership_on_both(key.0, subscriber, publisher),
        };
        if stays && privileges::is_more_permissive(self.kind, key, subscriber, publisher) {
            return quiet(Class::Permissive);
        }
        let lacks = changed(follower) && fit::cannot_apply(self.kind, key, self.now(follower));
        let is_missing = since_takeover || self.is_resynchronized && subscriber.get(key).is_none();
        if lacks || is_missing && !self.is_maintained(key) {
            return quiet(Class::Missing);
        }
        // A renamed label and a dropped attribute change the stored values too.
        let is_gone = publisher.get(key).is_some() && subscriber.get(key).is_none();
        let has_lost_member =
            self.kind == "type" && !subscriber.is_empty() && ["label", "type"].contains(&key.1);
        if is_gone && (self.is_replaced || has_lost_member && changed(follower)) {
            return Some((Class::Lossy, format!("the {follower} cluster has another type of this name")));
        }
        if let Some(reason) = fit::lossy(self.kind, key, publisher, subscriber, follower) {
            return Some((Class::Lossy, reason));
        }
        let changer = match (changed(follower), self.is_maintained(key)) {
            (true, true) if changed(writer) => Side::New,
            (true, _) => follower,
            (false, _) => writer,
        };
        match fit::misfit(self.kind, key, self.now(changer), self.now(changer.other()), changer.other()) {
            Some(reason) => Some((Class::BlocksRollback, reason)),
            None => quiet(Class::Maintenance),
        }
    }
}

impl States {
    fn differences(&self, writer: Side, object: &ObjectName) -> Vec<Difference> {
        let parts = |of| parts_of(of, object);
        if let Some(subject) = details::subject(object) {
            return details::differences(&subject, parts(&self.old), parts(&self.new));
        }
        let earlier = self.earlier.as_ref().map(|earlier| {
            (
                Parts::of(parts(&earlier.old)),
                Parts::of(parts(&earlier.new)),
                earlier.takeover.as_ref().map(|of| Parts::of(parts(of))),
            )
        });
        let (old, new) = (parts(&self.old), parts(&self.new));
        let subscriber = if writer == Side::Old { &self.new } else { &self.old };
        let both = [&self.old, &self.new].into_iter().filter_map(|objects| objects.get(object));
        let has = |kind: &str| {
            !parts_of(subscriber, &ObjectName { kind: kind.into(), ..object.clone() }).is_empty()
        };
        let compared = Compared {
            is_replaced: TYPES.contains(&object.kind.as_str())
                && !has(&object.kind)
                && TYPES.into_iter().any(has),
            maintained: both
                .clone()
                .any(|one| one.has_maintenance)
                .then(|| both.flat_map(|one| &one.maintained).map(String::as_str).collect()),
            is_resynchronized: subscriber.get(object).is_some_and(|one| one.is_resynchronized),
            kind: &object.kind,
            writer,
            old_major: self.old_major,
            old: Parts::of(old),
            new: Parts::of(new),
            earlier,
        };
        let only_new = new.iter().filter(|part| compared.old.get(key(part)).is_none());
        // One line for everything that differs in a column, with the class that matters most.
        let mut lines: Vec<(Class, fleet::Change)> = Vec::new();
        for part in old.iter().chain(only_new) {
            let key = key(part);
            let Some((class, reason)) = compared.classify(key) else { continue };
            let (old, new) = (compared.old.text(key), compared.new.text(key));
            match lines.iter_mut().find(|(_, line)| line.what == part.subject) {
                Some((known, line)) => {
                    *known = class.min(*known);
                    // The properties of the object itself each have a line.
                    let between = if line.what.is_empty() { '\n' } else { ' ' };
                    add(&mut line.old, between, old);
                    add(&mut line.new, between, new);
                    line.reason.push_str(if line.reason.is_empty() { &reason } else { "" });
                }
                None => {
                    let [old, new] = [old, new].map(|text| text.map(str::to_owned));
                    lines.push((class, fleet::Change { what: part.subject.clone(), old, new, reason }));
                }
            }
        }
        let mut found: BTreeMap<Class, Vec<fleet::Change>> = BTreeMap::new();
        for (class, mut line) in lines {
            match class {
                Class::BlocksRollback | Class::Lossy => {}
                Class::Permissive => {
                    line.reason = format!("the {} cluster is more permissive", writer.other())
                }
                _ => line.reason.clear(),
            }
            found.entry(class).or_default().push(line);
        }
        found
            .into_iter()
            .map(|(class, changes)| Difference { object: object.clone(), class, changes })
            .collect()
    }
}

/// An object's parts. Without parts there is no such object.
fn parts_of<'a>(objects: &'a Objects, object: &ObjectName) -> &'a [DefinitionPart] {
    objects.get(object).map_or(&[], |definition| &definition.parts)
}

/// Adds one more property to a line.
fn add(line: &mut Option<String>, between: char, text: Option<&str>) {
    let Some(text) = text else { return };
    let line = line.get_or_insert_default();
    if !line.is_empty() && !text.is_empty() {
        line.push(between);
    }
    line.push_str(text);
}
