//! What the agents of a day waited for, and how that compares between rules.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::day::agents::Agents;
use crate::day::figures::{Figures, Turns, percentile};
use crate::day::report::Mean;
use crate::engine::Restored;
use crate::policy::Rules;
use crate::world::World;

/// Most that a turn at the 95th percentile may take, as a share of its time under [`Rules::ByLoad`].
const WANTED_P95_SHARE: f64 = 0.7;

impl Turns {
    pub fn of(rules: Rules, agents: &Agents, world: &World) -> Self {
        let turns = agents.turns(world);
        let mut times: Vec<u64> = turns.iter().map(|turn| turn.took_ms).collect();
        times.sort_unstable();
        let (mut restored, mut by_machine) = (Restored::default(), BTreeMap::new());
        for node in &world.nodes {
            restored.from_disk += node.engine.restored.from_disk;
            restored.from_peers += node.engine.restored.from_peers;
            restored.from_stages += node.engine.restored.from_stages;
            let made = turns.iter().filter(|turn| turn.made_by == Some(node.id)).count();
            let name = format!("{} {}", node.mac.kind.role, node.mac.kind.chip);
            *by_machine.entry(name).or_insert(0) += made;
        }
        let disks = || world.nodes.iter().filter_map(|node| node.engine.disk.as_ref());
        let uncached = turns.iter().map(|turn| turn.prompt.saturating_sub(turn.cached));
        Self {
            rules,
            count: turns.len(),
            failed: agents.failed,
            mean_s: times.iter().sum::<u64>() as f64 / 1000.0 / times.len().max(1) as f64,
            p50_s: percentile(&times, 0.5) / 1000.0,
            p95_s: percentile(&times, 0.95) / 1000.0,
            prompt_tokens: turns.iter().map(|turn| u64::from(turn.prompt)).sum(),
            uncached_tokens: uncached.map(u64::from).sum(),
            restored,
            copied_bytes: disks().map(|disk| disk.copied).sum(),
            most_written_bytes: disks().map(|disk| disk.written).max().unwrap_or(0),
            by_machine,
        }
    }
}

type Measure = fn(&Figures, &Turns) -> f64;

/// Names of the figures of a day; tokens are in thousands.
const ROWS: [(&str, Measure); 14] = [
    ("turns", |_, turns| turns.count as f64),
    ("turn_p50_s", |_, turns| turns.p50_s),
    ("turn_mean_s", |_, turns| turns.mean_s),
    ("turn_p95_s", |_, turns| turns.p95_s),
    ("failed_tries", |_, turns| turns.failed as f64),
    ("missed_minutes", |day, _| day.missed_minutes),
    ("hot_s", |day, _| day.hot_s),
    ("uncached_percent", |_, turns| 100.0 * turns.uncached_tokens as f64 / turns.prompt_tokens.max(1) as f64),
    ("from_disk_ktok", |_, turns| turns.restored.from_disk as f64 / 1e3),
    ("from_peers_ktok", |_, turns| turns.restored.from_peers as f64 / 1e3),
    ("from_stages_ktok", |_, turns| turns.restored.from_stages as f64 / 1e3),
    ("copied_gb", |_, turns| turns.copied_bytes as f64 / 1e9),
    ("most_written_gb", |_, turns| turns.most_written_bytes as f64 / 1e9),
    ("broken", |day, _| day.broken as f64),
];

/// The same days under each of the [`Rules`].
pub struct Comparison<'a> {
    /// By seed.
    days: BTreeMap<Rules, BTreeMap<u64, (&'a Figures, &'a Turns)>>,
}

impl<'a> Comparison<'a> {
    pub fn of(runs: &'a [Figures]) -> Self {
        let mut days: BTreeMap<Rules, BTreeMap<_, _>> = BTreeMap::new();
        for day in runs {
            if let Some(turns) = &day.turns {
                days.entry(turns.rules).or_default().insert(day.seed, (day, turns));
            }
        }
        Self { days }
    }

    /// A table for people.
    pub fn table(&self) -> String {
        let mut text = format!("{:28}", "mean ± half of 95 % interval");
        for rules in self.days.keys() {
            text += &format!("{rules:>20}");
        }
        let columns: Vec<Vec<(String, Mean)>> = self.days.keys().map(|rules| self.column(*rules)).collect();
        for (index, (name, _)) in columns.first().into_iter().flatten().enumerate() {
            text += &format!("\n{name:28}");
            for column in &columns {
                let Mean { mean, half } = column[index].1;
                let digits = if name.starts_with("p95") || name.starts_with("missed") { 2 } else { 1 };
                text += &format!("{:>20}", format!("{mean:.digits$} ± {half:.digits$}"));
            }
        }
        text + "\n"
    }

    /// Everything of the table, and whether the wanted figures hold.
    pub fn json(&self) -> Value {
        let mut all = serde_json::Map::new();
        for (rules, days) in &self.days {
            let cell = |(name, Mean { mean, half })| (name, json!({ "mean": mean, "half_interval": half }));
            let mut cells: serde_json::Map<String, Value> =
                self.column(*rules).into_iter().map(cell).collect();
            let broken = days.values().find_map(|(day, _)| day.first_broken.as_ref());
            cells.insert("first_broken".into(), json!(broken));
            if *rules != Rules::ByLoad {
                let (p95, missed) = self.against_by_load(*rules);
                cells.insert("p95_holds".into(), json!(p95.mean <= WANTED_P95_SHARE));
                cells.insert("missed_minutes_hold".into(), json!(missed.mean <= 0.0));
            }
            all.insert(rules.to_string(), Value::Object(cells));
        }
        Value::Object(all)
    }

    fn column(&self, rules: Rules) -> Vec<(String, Mean)> {
        let days = &self.days[&rules];
        let mean = |of: &dyn Fn(&Figures, &Turns) -> f64| {
            let values: Vec<f64> = days.values().map(|(day, turns)| of(day, turns)).collect();
            Mean::of(&values)
        };
        let (p95, missed) = self.against_by_load(rules);
        let mut column =
            vec![("p95_share_of_by_load".to_owned(), p95), ("missed_beyond_by_load".to_owned(), missed)];
        column.extend(ROWS.iter().map(|(name, of)| ((*name).to_owned(), mean(of))));
        for machine in days.values().take(1).flat_map(|(_, turns)| turns.by_machine.keys()) {
            let share =
                mean(&|_, turns| 100.0 * turns.by_machine[machine] as f64 / turns.count.max(1) as f64);
            column.push((format!("% on {machine}"), share));
        }
        column
    }

    /// Day by day: the time of a turn at the 95th percentile as a share, and the further missed minutes.
    fn against_by_load(&self, rules: Rules) -> (Mean, Mean) {
        let pairs = self.days[&rules].iter().filter_map(|(seed, (day, turns))| {
            let (day_before, before) = self.days.get(&Rules::ByLoad)?.get(seed)?;
            Some((turns.p95_s / before.p95_s, day.missed_minutes - day_before.missed_minutes))
        });
        let (shares, missed): (Vec<f64>, Vec<f64>) = pairs.unzip();
        (Mean::of(&shares), Mean::of(&missed))
    }
}
