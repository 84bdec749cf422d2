-- The groups that were rewound over the original of this replay, and therefore skip the replay.
ALTER TABLE queen.group_replays ADD COLUMN hidden_from text[] COLLATE "C";
