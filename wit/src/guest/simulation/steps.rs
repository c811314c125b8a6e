//! Generates the random steps of a simulation run, and shrinks a failing sequence.

use crate::guest::random::mix;

/// In seconds.
const WAITS: [u64; 9] = [1, 10, 60, 120, 300, 900, 3_600, 86_400, 30 * 86_400];

/// How many reorderings of a shrunk sequence are tried.
const REORDERED: u32 = 200;

/// A seeded pseudo-random number generator.
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, end: u32) -> u32 {
        self.0 = self.0.wrapping_add(1);
        (mix(self.0) % u64::from(end)) as u32
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// `choices`: for each random part of the request.
    Request {
        request: usize,
        choices: Vec<u32>,
        duplicate: Duplicate,
    },
    /// `wait`: one of `WAITS`. `is_late`: what is scheduled runs at the next wait.
    Wait {
        wait: usize,
        is_late: bool,
    },
    Upgrade,
}

/// Whether a request comes a second time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duplicate {
    No,
    /// Right after the first.
    Twice,
    /// The response is lost, and the client retries after this many other steps.
    Lost(u32),
}

/// Generates `count` steps. `requests` has each template's numbers of choices. With `upgrades`, one upgrade is added.
pub fn any(rng: &mut Rng, requests: &[Vec<u32>], upgrades: bool, count: u32) -> Vec<Step> {
    let mut last: Vec<u32> = Vec::new();
    let mut step = || {
        if rng.below(5) == 0 {
            return Step::Wait { wait: rng.below(WAITS.len() as u32) as usize, is_late: rng.below(3) == 0 };
        }
        let request = rng.below(requests.len() as u32) as usize;
        // Often reuse the previous choice, so that requests conflict on the same resource.
        let mut choose = |(at, count): (usize, &u32)| match last.get(at) {
            Some(before) if before < count && rng.below(2) == 0 => *before,
            _ => rng.below(*count),
        };
        let choices: Vec<u32> = requests[request].iter().enumerate().map(&mut choose).collect();
        last.clone_from(&choices);
        let duplicate = match rng.below(6) {
            0 => Duplicate::Twice,
            1 => Duplicate::Lost(1 + rng.below(4)),
            _ => Duplicate::No,
        };
        Step::Request { request, choices, duplicate }
    };
    let mut steps: Vec<Step> = (0..count).map(|_| step()).collect();
    if upgrades {
        steps.insert(rng.below(count + 1) as usize, Step::Upgrade);
    }
    steps
}

pub fn seconds(wait: usize) -> u64 {
    WAITS[wait]
}

/// Shrinks a failing sequence, and returns the failure of the shortest one found.
pub fn shrink<T>(
    mut steps: Vec<Step>,
    mut failure: T,
    mut fails: impl FnMut(&[Step]) -> Option<T>,
    rng: &mut Rng,
) -> T {
    loop {
        (steps, failure) = simplify(steps, failure, &mut fails);
        // The same requests in another order may need fewer. If there are few orders, all are tried.
        let count = steps.iter().map(|step| if *step == step.once() { 1 } else { 2 }).sum::<u32>().saturating_sub(1);
        let mut parts: Vec<Step> = Vec::new();
        for step in steps.iter().map(Step::once) {
            if !parts.contains(&step) {
                parts.push(step);
            }
        }
        let orders = if count == 0 { 0 } else { (parts.len() as u32).saturating_pow(count) };
        let other = |number| {
            let mut order = if orders <= REORDERED { number } else { rng.below(orders) };
            let mut part = || {
                let part = parts[order as usize % parts.len()].clone();
                order /= parts.len() as u32;
                part
            };
            let changed: Vec<Step> = (0..count).map(|_| part()).collect();
            fails(&changed).map(|failure| (changed, failure))
        };
        match (0..orders.min(REORDERED)).find_map(other) {
            Some(shorter) => (steps, failure) = shorter,
            None => return failure,
        }
    }
}

/// Removes and simplifies steps as long as the sequence still fails.
fn simplify<T>(mut steps: Vec<Step>, mut failure: T, fails: &mut impl FnMut(&[Step]) -> Option<T>) -> (Vec<Step>, T) {
    let mut try_candidate = |steps: &mut Vec<Step>, changed: Vec<Step>| match fails(&changed) {
        Some(new) => {
            (*steps, failure) = (changed, new);
            true
        }
        None => false,
    };
    loop {
        let before = steps.clone();
        let mut size = steps.len();
        while size > 0 {
            // From the end, because what comes later depends on what was before.
            let mut end = steps.len();
            while end > 0 {
                let start = end.saturating_sub(size);
                let changed = [&steps[..start], &steps[end..]].concat();
                try_candidate(&mut steps, changed);
                end = start;
            }
            size /= 2;
        }
        for at in 0..steps.len() {
            while steps[at].simpler().into_iter().any(|step| {
                let mut changed = steps.clone();
                changed[at] = step;
                try_candidate(&mut steps, changed)
            }) {}
        }
        if steps == before {
            return (steps, failure);
        }
    }
}

impl Step {
    fn once(&self) -> Step {
        match self {
            Step::Request { request, choices, .. } => {
                Step::Request { request: *request, choices: choices.clone(), duplicate: Duplicate::No }
            }
            other => other.clone(),
        }
    }

    /// Returns simpler variants of this step, the simplest first.
    fn simpler(&self) -> Vec<Step> {
        let mut all = Vec::new();
        match self {
            Step::Request { request, choices, duplicate } => {
                let others = match duplicate {
                    Duplicate::No => &[][..],
                    Duplicate::Twice => &[Duplicate::No],
                    Duplicate::Lost(1) => &[Duplicate::No, Duplicate::Twice],
                    Duplicate::Lost(_) => &[Duplicate::No, Duplicate::Twice, Duplicate::Lost(1)],
                };
                let request_step = |choices, duplicate| Step::Request { request: *request, choices, duplicate };
                all.extend(others.iter().map(|duplicate| request_step(choices.clone(), *duplicate)));
                for (at, choice) in choices.iter().enumerate().filter(|(_, choice)| **choice > 0) {
                    for smaller in [0, choice / 2, choice - 1] {
                        let mut choices = choices.clone();
                        choices[at] = smaller;
                        all.push(request_step(choices, *duplicate));
                    }
                }
            }
            Step::Wait { wait, is_late } => {
                if *is_late {
                    all.push(Step::Wait { wait: *wait, is_late: false });
                }
                all.extend((0..*wait).map(|wait| Step::Wait { wait, is_late: *is_late }));
            }
            Step::Upgrade => {}
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_leaves_only_necessary_steps() {
        let request_step = |request, choice, duplicate| Step::Request { request, choices: vec![choice], duplicate };
        let has = |steps: &[Step], found: fn(&Step) -> bool| steps.iter().any(found);
        let fails = |steps: &[Step]| {
            let has_wait = has(steps, |step| matches!(step, Step::Wait { wait: 3.., .. }));
            let has_request = has(
                steps,
                |step| matches!(step, Step::Request { request: 1, choices, duplicate: Duplicate::Lost(_) | Duplicate::Twice } if choices[0] >= 5),
            );
            (has_wait && has_request).then(|| steps.to_vec())
        };
        let mut found = 0;
        for seed in 0..200 {
            let steps = any(&mut Rng(seed << 32), &[vec![9], vec![9]], false, 20);
            let Some(failure) = fails(&steps) else { continue };
            found += 1;
            let mut minimal = shrink(steps, failure, fails, &mut Rng(seed));
            minimal.sort_by_key(|step| matches!(step, Step::Request { .. }));
            assert_eq!(minimal, [Step::Wait { wait: 3, is_late: false }, request_step(1, 5, Duplicate::Twice)]);
        }
        assert!(found > 20, "{found}");
    }
}
