ALTER TABLE queen.queues ADD COLUMN removed_options text[], ADD COLUMN options_removed_at timestamptz;
CREATE INDEX queues_with_removed_options ON queen.queues (options_removed_at) WHERE removed_options IS NOT NULL;

CREATE INDEX queues_paused ON queen.queues (paused_at) WHERE paused_at IS NOT NULL;
CREATE INDEX queues_by_redrive_target ON queen.queues ((profile ->> 'deadLetterQueue')) WHERE profile ->> 'deadLetterQueue' IS NOT NULL;
