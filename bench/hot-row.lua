-- sysbench workload for hot-row.sh: every client increments the same row.
sysbench.cmdline.options = { transaction = { "Wrap each UPDATE in BEGIN and COMMIT", false } }

function thread_init()
  connection = sysbench.sql.driver():connect()
end

function event()
  if sysbench.opt.transaction then connection:query("BEGIN") end
  connection:query("UPDATE counter SET n = n + 1 WHERE id = 1")
  if sysbench.opt.transaction then connection:query("COMMIT") end
end
