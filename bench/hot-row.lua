-- sysbench workload for hot-row.sh: every client increments the same row.
sysbench.cmdline.options = {
  transaction = { "Wrap each UPDATE in BEGIN and COMMIT", false },
  fast_paths = { "A value for rutile_fast_paths", "" },
}

function thread_init()
  connection = sysbench.sql.driver():connect()
  if sysbench.opt.fast_paths ~= "" then
    connection:query(("SET rutile_fast_paths = '%s'"):format(sysbench.opt.fast_paths))
  end
end

function event()
  if sysbench.opt.transaction then connection:query("BEGIN") end
  connection:query("UPDATE counter SET n = n + 1 WHERE id = 1")
  if sysbench.opt.transaction then connection:query("COMMIT") end
end
