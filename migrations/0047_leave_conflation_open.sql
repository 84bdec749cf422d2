-- True while a group has only been popped by partition name, by requests that said nothing about conflation. The first pop that
-- declares conflation, or that pops the whole queue, then decides it.
ALTER TABLE queen.consumer_groups ADD COLUMN conflation_open boolean NOT NULL DEFAULT false;
