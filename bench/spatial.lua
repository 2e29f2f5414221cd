-- sysbench events for bench/spatial.sh. Each event runs one query at a random place in the data's area:
-- --event=window|window_rows|radius|point_in_polygon|polygon_window

sysbench.cmdline.options = { event = { "the query to run", "window" } }

local queries = {
  window = "SELECT COUNT(*) FROM place WHERE MBRContains(BOX, position)",
  window_rows = "SELECT id, name FROM place WHERE ST_Within(position, BOX)",
  -- MySQL uses the index only through the box.
  radius = "SELECT id, name FROM place WHERE MBRContains(BOX, position) AND ST_Distance_Sphere(position, CENTER) < 3000",
  point_in_polygon = "SELECT id FROM zone WHERE ST_Contains(area, CENTER)",
  polygon_window = "SELECT id FROM zone WHERE ST_Intersects(area, BOX)",
}

function thread_init()
  connection = sysbench.sql.driver():connect()
end

function event()
  local x, y = 10 * sysbench.rand.uniform_double(), 40 + 10 * sysbench.rand.uniform_double()
  local west, east, south, north = x - 0.05, x + 0.05, y - 0.05, y + 0.05
  local geometries = {
    CENTER = ("ST_GeomFromText('POINT(%f %f)', 4326)"):format(y, x),
    BOX = ("ST_GeomFromText('POLYGON((%f %f,%f %f,%f %f,%f %f,%f %f))', 4326)"):format(
      south, west, south, east, north, east, north, west, south, west),
  }
  connection:query((queries[sysbench.opt.event]:gsub("%u+", geometries)))
end

function thread_done()
  connection:disconnect()
end
