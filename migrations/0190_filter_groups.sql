-- A group's filter, as canonical JSON. A group that a subscription has created has an open filter, which its next pop decides.
ALTER TABLE queen.consumer_groups
    ADD COLUMN filter text,
    ADD COLUMN filter_open boolean NOT NULL DEFAULT false,
    ADD CHECK (filter IS NULL OR NOT conflation);
