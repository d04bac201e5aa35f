//! The state of the screen, and what keys do with it. It has no input, output or clock.

use tokio::time::Instant;

use crate::keys::KeyPress;
use crate::logs::{LogEvent, LogOrigin, LogPane, contains};
use crate::observed::{NodeRole, Observed, Update};
use crate::rows::{self, ListRow, SortKey, Tab};
use crate::shell::ShellTarget;

/// Bytes. A filter has to fit on the last line.
const MAX_FILTER: usize = 60;
/// The characters by which a key moves a log sideways.
const SHIFT: isize = 20;

/// What the loop has to do after a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Quit,
    Repaint,
    OpenLog(LogOrigin),
    CloseLog,
    Shell(ShellTarget),
}

/// What gets the next key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Focus {
    Content,
    Filter,
    Help,
}

/// The service or node whose tasks are listed.
#[derive(Debug)]
pub(crate) struct Parent {
    pub(crate) tab: Tab,
    pub(crate) name: String,
    id: String,
    /// The filter to which the user returns.
    filter: String,
}

impl Parent {
    fn has(&self, task: &ListRow) -> bool {
        if self.tab == Tab::Nodes { task.node_id == self.id } else { task.service == self.name }
    }
}

/// All that a frame shows.
#[derive(Debug)]
pub(crate) struct App {
    pub(crate) observed: Observed,
    pub(crate) tab: Tab,
    pub(crate) sort: SortKey,
    pub(crate) filter: String,
    pub(crate) parent: Option<Parent>,
    pub(crate) focus: Focus,
    /// Covers the list.
    pub(crate) log: Option<LogPane>,
    /// Why the last key had no effect.
    pub(crate) notice: Option<String>,
    /// Filtered and sorted.
    pub(crate) rows: Vec<ListRow>,
    /// The positions of the selected row, and of the first one on the screen.
    pub(crate) selected: usize,
    pub(crate) first: usize,
    /// The id of the row that the user has chosen. The selection follows it when the order changes.
    chosen: Option<String>,
    /// The number of rows or lines on the screen.
    height: usize,
}

impl App {
    pub(crate) fn new(role: NodeRole, tab: Option<Tab>, sort: SortKey) -> Self {
        Self {
            observed: Observed::new(role),
            tab: tab.unwrap_or(if role == NodeRole::Manager { Tab::Services } else { Tab::Tasks }),
            sort,
            filter: String::new(),
            parent: None,
            focus: Focus::Content,
            log: None,
            notice: None,
            rows: Vec::new(),
            selected: 0,
            first: 0,
            chosen: None,
            height: 1,
        }
    }

    pub(crate) fn update(&mut self, update: Update, now: Instant) {
        self.observed.apply(update, now);
        self.refresh();
    }

    pub(crate) fn extend_log(&mut self, event: LogEvent) {
        if let Some(log) = &mut self.log {
            log.apply(event);
        }
    }

    /// Scrolls so that a screen with `height` rows or lines is full, and has the selected row.
    pub(crate) fn fit(&mut self, height: usize) {
        self.height = height.max(1);
        let first = self.first.min(self.rows.len().saturating_sub(self.height));
        self.first = first.clamp((self.selected + 1).saturating_sub(self.height), self.selected);
        if let Some(log) = &mut self.log {
            log.scroll(0, self.height);
        }
    }

    /// The filter of the log, or else that of the list.
    pub(crate) fn active_filter(&self) -> &str {
        self.log.as_ref().map_or(&self.filter, |log| &log.filter)
    }

    pub(crate) fn press(&mut self, key: KeyPress) -> Option<Effect> {
        self.notice = None;
        match (self.focus, key) {
            (_, KeyPress::Control('c')) | (Focus::Content, KeyPress::Char('q')) => return Some(Effect::Quit),
            (_, KeyPress::Control('l')) => return Some(Effect::Repaint),
            (Focus::Help, _) | (Focus::Filter, KeyPress::Enter) => self.focus = Focus::Content,
            (Focus::Filter, KeyPress::Char(_) | KeyPress::Backspace | KeyPress::Control('u') | KeyPress::Escape) => {
                self.edit_filter(key);
            }
            (_, KeyPress::Char('?')) => self.focus = Focus::Help,
            (_, KeyPress::Char('/')) => self.focus = Focus::Filter,
            (_, KeyPress::Escape) if !self.active_filter().is_empty() => self.edit_filter(key),
            (_, KeyPress::Up | KeyPress::Char('k')) => self.move_by(-1),
            (_, KeyPress::Down | KeyPress::Char('j')) => self.move_by(1),
            (_, KeyPress::PageUp) => self.move_by(-self.height.cast_signed()),
            (_, KeyPress::PageDown | KeyPress::Char(' ')) => self.move_by(self.height.cast_signed()),
            (_, KeyPress::Home | KeyPress::Char('g')) => self.move_by(isize::MIN),
            (_, KeyPress::End | KeyPress::Char('G')) => self.move_by(isize::MAX),
            (Focus::Filter, _) => {}
            (Focus::Content, _) if self.log.is_some() => return self.press_in_log(key),
            (Focus::Content, _) => return self.press_in_list(key),
        }
        None
    }

    fn press_in_log(&mut self, key: KeyPress) -> Option<Effect> {
        match key {
            KeyPress::Escape => return self.log.take().map(|_| Effect::CloseLog),
            KeyPress::Left => self.log.as_mut()?.shift(-SHIFT),
            KeyPress::Right => self.log.as_mut()?.shift(SHIFT),
            _ => {}
        }
        None
    }

    fn press_in_list(&mut self, key: KeyPress) -> Option<Effect> {
        let (previous, next) = match self.tab {
            Tab::Services => (Tab::Nodes, Tab::Tasks),
            Tab::Tasks => (Tab::Services, Tab::Nodes),
            Tab::Nodes => (Tab::Tasks, Tab::Services),
        };
        match key {
            KeyPress::Char('1') => self.show(Tab::Services, None),
            KeyPress::Char('2') => self.show(Tab::Tasks, None),
            KeyPress::Char('3') => self.show(Tab::Nodes, None),
            KeyPress::Tab | KeyPress::Right => self.show(next, None),
            KeyPress::BackTab | KeyPress::Left => self.show(previous, None),
            KeyPress::Char('o') => self.next_order(),
            KeyPress::Char('l') => return self.open_log(),
            KeyPress::Char('s') => return self.open_shell(),
            KeyPress::Enter if self.tab == Tab::Tasks => return self.open_log(),
            KeyPress::Enter => self.show(Tab::Tasks, Some(self.selected_parent()?)),
            KeyPress::Escape => {
                let Parent { tab, id, filter, .. } = self.parent.take()?;
                (self.tab, self.chosen, self.filter) = (tab, Some(id), filter);
                self.refresh();
            }
            _ => {}
        }
        None
    }

    fn edit_filter(&mut self, key: KeyPress) {
        let filter = self.log.as_mut().map_or(&mut self.filter, |log| &mut log.filter);
        match key {
            KeyPress::Char(character) => filter.extend((filter.len() < MAX_FILTER).then_some(character)),
            KeyPress::Backspace => _ = filter.pop(),
            _ => filter.clear(),
        }
        if key == KeyPress::Escape {
            self.focus = Focus::Content;
        }
        match &mut self.log {
            Some(log) => log.below = 0,
            None => self.refresh(),
        }
    }

    fn move_by(&mut self, rows: isize) {
        if let Some(log) = &mut self.log {
            return log.scroll(rows, self.height);
        }
        self.selected = self.selected.saturating_add_signed(rows).min(self.rows.len().saturating_sub(1));
        self.choose();
    }

    fn choose(&mut self) -> Option<ListRow> {
        let row = self.rows.get(self.selected)?;
        self.chosen = Some(row.id.clone());
        Some(row.clone())
    }

    fn show(&mut self, tab: Tab, parent: Option<Parent>) {
        (self.tab, self.parent, self.chosen, self.selected) = (tab, parent, None, 0);
        self.filter.clear();
        self.refresh();
    }

    fn next_order(&mut self) {
        self.sort = match self.sort {
            SortKey::Cpu => SortKey::Memory,
            SortKey::Memory => SortKey::Network,
            SortKey::Network => SortKey::Name,
            SortKey::Name => SortKey::Cpu,
        };
        self.refresh();
    }

    fn selected_parent(&self) -> Option<Parent> {
        let row = self.rows.get(self.selected)?;
        Some(Parent { tab: self.tab, name: row.name.clone(), id: row.id.clone(), filter: self.filter.clone() })
    }

    fn open_log(&mut self) -> Option<Effect> {
        let row = self.choose()?;
        let Some(origin) = row.log else { return self.refuse("Enter lists the tasks, and each of them has a log.") };
        self.log = Some(LogPane::new(row.name, row.id));
        Some(Effect::OpenLog(origin))
    }

    fn open_shell(&mut self) -> Option<Effect> {
        let row = self.choose()?;
        let mut tasks = match self.tab {
            Tab::Services => self.tasks_of(&self.selected_parent()?),
            Tab::Tasks => vec![row],
            Tab::Nodes => return self.refuse("Enter lists the tasks, and each of them can have a shell."),
        };
        rows::sort(&mut tasks, SortKey::Name);
        let Some((container, name)) = tasks.into_iter().find_map(|task| Some((task.container?, task.name))) else {
            return self.refuse("A shell needs a running task.");
        };
        Some(Effect::Shell(ShellTarget { name: skep_common::text::line(&name, usize::MAX), container }))
    }

    fn refuse(&mut self, reason: &str) -> Option<Effect> {
        self.notice = Some(reason.to_owned());
        None
    }

    fn tasks_of(&self, parent: &Parent) -> Vec<ListRow> {
        rows::of_tab(&self.observed, Tab::Tasks).into_iter().filter(|task| parent.has(task)).collect()
    }

    fn refresh(&mut self) {
        let mut rows = self
            .parent
            .as_ref()
            .map_or_else(|| rows::of_tab(&self.observed, self.tab), |service| self.tasks_of(service));
        rows.retain(|row| [&row.name, &row.node, &row.state].iter().any(|text| contains(text, &self.filter)));
        rows::sort(&mut rows, self.sort);
        let chosen = rows.iter().position(|row| Some(&row.id) == self.chosen.as_ref());
        self.selected = chosen.unwrap_or(self.selected.min(rows.len().saturating_sub(1)));
        self.rows = rows;
    }
}
