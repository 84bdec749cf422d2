-- A plan that was made while there were few queues could use `queues_labels` to find a queue by its tenant and name, and then read
-- all queues of the tenant. The conditions below are true for every row, but reserve each index for statements that compare its label.
CREATE INDEX queues_by_namespace ON queen.queues (tenant, namespace, task) WHERE namespace IS NOT NULL;
CREATE INDEX queues_by_task ON queen.queues (tenant, task) WHERE task IS NOT NULL;
DROP INDEX queen.queues_labels;
